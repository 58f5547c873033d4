# SPDX-License-Identifier: GPL-2.0-or-later
"""One node moves to another lease store, and the other one stays."""

from dataclasses import replace

import pytest
from lab_site import TTL_S, ask, away, check, edit_settings, end, hold, refusal, works

from enforcer.daemon.offline import detached
from enforcer.install import leaving
from enforcer.install.old_store import OldStore
from enforcer.model.disks.disk_facts import LEFT
from enforcer.model.store_moves import VIEW_VALID_S
from enforcer.stores.etcd.connection.api import put
from enforcer.util.errors import EnforcerError
from tests.simulation.leases.test_unleased_uses import _boot_from, _unguard
from tools.simulation.etcd import ROOT
from tools.simulation.loop import VirtualLoop
from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step


def run_on(node, work):
    """Return the result of a coroutine, or its error."""
    found = []

    def run():
        try:
            found.append(VirtualLoop().run_until_complete(work()))
        except EnforcerError as error:
            found.append(error)

    node.boot.users.spawn(run).join()
    return found[0]


def leave(node, *, force=False):
    if not node.settings.change:
        edit_settings(node, 'cluster = "sim"', 'cluster = "new"')
        node.boot.kill("daemon", 1000)
    written = replace(node.settings, store=replace(node.settings.store, cluster="new"))
    return run_on(node, lambda: OldStore(node.settings, written, node.boot.host.root).leave(force=force))


def codes(node):
    return [each["code"] for each in ask(node, "status")["findings"]]


def test_a_node_cannot_move_while_another_holds_its_lun_unless_it_is_forced():
    def story(site):
        one, two = site.nodes
        use = hold(site, "mount")
        refused = leave(two)
        assert f"{one.name} holds" in str(refused) and "--force" in refused.hint
        assert works(site, "mount", disk=1), "a refused move bars nothing"
        assert f"{one.name} holds" in leave(two, force=True)[0]
        sleep(4)
        assert works(site, "open"), "the holder goes on"
        end(use)

    check(story)


def test_the_old_store_grants_nothing_on_the_luns_of_a_moved_node_until_that_is_retired():
    def story(site):
        one, two = site.nodes
        assert leave(two) == []
        assert codes(one) == ["peer-moved"] and ask(one, "cluster-status")["health"] == "critical"
        assert f"node retire {two.name}" in refusal(site, "mount")["remedy"]
        two.power_off()
        sleep(TTL_S + 2)
        assert not works(site, "mount")
        ask(one, "node-retire", node=two.name)
        assert works(site, "mount")

    check(story)


def test_a_grant_that_has_missed_the_mark_refuses_the_move():
    def story(site):
        one, two = site.nodes
        one.boot.users.spawn(lambda: (sleep(0.2), Use(site, Step("mount", 0, for_s=20))))
        assert isinstance(leave(two), EnforcerError)

    check(story)


def test_a_node_that_was_paused_after_a_read_does_not_miss_the_mark():
    def story(site):
        one, two = site.nodes
        assert works(site, "mount")
        sleep(3)
        daemon, answer = one.boot.running["daemon"], site.etcd.call

        def pause_and_answer(path, body, sender):
            if sender.startswith(daemon.name) and not daemon.stopped_until_s:
                daemon.stopped_until_s = world.now + VIEW_VALID_S + 0.5
                one.conditions.note("stop-daemon")
            return answer(path, body, sender)

        site.etcd.call = pause_and_answer
        assert until(lambda: daemon.stopped_until_s, 5, every_s=0.01)
        assert leave(two) == []
        assert "has moved" in refusal(site, "mount")["reason"]

    check(story, ttl_s=30)


def test_the_mark_of_an_older_version_gives_only_the_finding():
    def story(site):
        one, two = site.nodes
        two.boot.kill("daemon", 1000)
        run_on(two, lambda: leaving.change_in_etcd(two.settings, two.name, lambda _, told: frozenset({*told, LEFT})))
        sleep(4)
        assert codes(one) == ["peer-moved"] and works(site, "mount")

    check(story)


def test_an_old_store_that_does_not_answer_keeps_no_node():
    def story(site):
        with away(site.nodes[1]):
            untold, unchecked = leave(site.nodes[1])
        assert "not notified" in untold and "did not say" in unchecked

    check(story)


def test_a_detach_reaches_the_peers_after_a_rebuild():
    def story(site):
        one, two = site.nodes
        wrong = world.wrong
        world.wrong = lambda judge, text: "an administrator wants it rebuilt" in text or wrong(judge, text)
        ask(one, "store-rebuild", within_s=60, force=True)
        sleep(8)
        two.boot.kill("daemon", 1000)
        assert "its gate is detached" in run_on(
            two, lambda: detached.publish_gate_off(two.settings, two.boot.host.root)
        )
        sleep(4)
        assert codes(one)[0] == "peer-unguarded"

    check(story)


def test_a_store_that_has_taken_the_mark_and_then_falls_silent_refuses_the_move():
    def story(site):
        def outage():
            sleep(11)
            with away(two):
                sleep(12)

        two = site.nodes[1]
        outages = two.boot.users.spawn(outage)
        assert "try again" in leave(two).hint
        outages.join()

    check(story, takeover="none")


def test_a_dead_holder_refuses_the_move_with_the_command_that_frees_its_lease():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        one.power_off()
        sleep(TTL_S + 6)
        assert leave(two).hint == f"enforcer fence confirm {one.name} --boot-id {one.boot.id}"

    check(story, takeover="none")


@pytest.mark.parametrize("is_enforced_here", [True, False])
def test_a_use_without_a_lease_refuses_the_move_of_a_node_that_enforces_its_disk(is_enforced_here):
    def story(site):
        for node in site.nodes[: 1 if is_enforced_here else 2]:
            _unguard(node)
        hold(site, "mount")
        sleep(8)
        assert isinstance(leave(site.nodes[1]), EnforcerError) is is_enforced_here

    check(story)


def test_the_system_disk_of_a_node_that_stays_is_named_and_refuses_no_move():
    def story(site):
        _boot_from(site.nodes[0], "sda")
        assert "the system of node-0 lives on" in leave(site.nodes[1])[0]

    check(story)


def test_a_record_that_cannot_be_read_refuses_the_move():
    def story(site):
        site.nodes[0].boot.kill("daemon", 1000)
        site.etcd.call("/v3/kv/txn", {"compare": [], "success": [put(f"{ROOT}seen/node-0", b"{}")]}, "a fault")
        assert "node-0 in the old store cannot be read" in str(leave(site.nodes[1]))

    check(story)
