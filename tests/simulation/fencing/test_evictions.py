# SPDX-License-Identifier: GPL-2.0-or-later
"""Real daemons evict a holder by reservations: not too early, and from all that belongs together."""

import pytest
from lab_site import (
    TTL_S,
    ask,
    away,
    check,
    edit_settings,
    end,
    hold,
    leases,
    paused,
    records,
    refusal,
    works,
    writable,
)

from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import LAPSE, OUSTED
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.stories.story import hit


def _roles(site, disk=0):
    (roster,) = site.etcd.records(f"roster/{site.luns[disk].name}").values()
    return {member["node"]: member["role"] for member in roster["members"]}


def _wait_until_preemptible(taker):
    assert until(lambda: any(lease["liveness"] == "preemptible" for lease in leases(taker)), 3 * TTL_S, every_s=1)


def _hears_of_its_eviction(node):
    return until(lambda: any("was evicted" in each["reason"] for each in records(node)), 30, every_s=1)


def test_a_node_that_is_back_sooner_from_an_outage_evicts_nobody():
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        sleep(TTL_S)  # so only the outage can make the other node wait
        with away(one):
            with away(two):
                assert until(lambda: not site.etcd.records("node/"), 2 * TTL_S)
            assert until(lambda: site.etcd.records("node/"), TTL_S)
            back_s = world.now + TTL_S / 2
            while world.now < back_s:
                refusal(site, "open", 1)
                sleep(0.5)
        assert until(lambda: "in use on node-0" in refusal(site, "open", 1)["reason"], TTL_S)
        assert any("for a whole ttl" in reason for reason in two.refusals)
        assert (_roles(site), writable(one)) == ({"node-0": "writer"}, ["sda"])

    check(story, takeover="reserve")


def test_no_volume_is_free_early_if_the_evictor_is_killed_midway():
    def story(site):
        def kill_taker(is_due):
            taker = Use(site, Step("open", 1))
            assert until(is_due, 10, every_s=0.01)
            two.boot.kill("daemon", 1)
            two.conditions.note("kill-daemon")
            assert not taker.worked()
            assert _roles(site)["node-0"] == "barred"
            assert len([key for key in site.etcd.records("res/") if key.endswith("node-0")]) == 2
            assert writable(two) == ["dm-2"]
            sleep(READY_S)

        one, two = site.nodes
        hold(site, "open", disk=0)
        hold(site, "open", disk=1)
        hold(site, "open", 1, disk=2)
        with away(one), two.conditions.under(Fault("slow-disks", 0.2, "reserve")):
            _wait_until_preemptible(two)
            kill_taker(lambda: _roles(site)["node-0"] == "barred")
            assert writable(one) == ["dm-0", "dm-1"], "the preempt has not reached the array"
            _wait_until_preemptible(two)
            kill_taker(lambda: not writable(one))
            assert until(lambda: works(site, "open", 1), 3 * TTL_S, every_s=1)
        assert (writable(one), writable(two)) == ([], ["dm-2"])

    check(story, takeover="reserve", stack="volumes", volumes=3)


def test_a_node_without_the_setting_ends_its_reservation_when_the_evicted_node_has_ended_its_use():
    def story(site):
        one, two = site.nodes
        use = hold(site, "open")
        with paused(one):
            _wait_until_preemptible(two)
            assert works(site, "open", 1)
            assert until(lambda: not site.etcd.records("res/"), 30)
            edit_settings(two, 'reservation = ["wwn-*"]', "")
            # Without the notes of this boot, the next daemon knows no more than the first one after a reboot.
            (two.boot.host.root / "run/reserved-luns").unlink()
            play(site, [Step("restart", 1)])
            sleep(READY_S)
            assert "node-0 was evicted" in str(ask(two, "reservations-give-up")["reservations_left"])
        assert _hears_of_its_eviction(one) and not writable(one)
        end(use)
        assert until(lambda: not site.judges.left_over("res", "roster"), 40)
        assert not site.luns[0].array.type

    check(story, takeover="reserve")


def test_the_holder_of_a_mirror_is_evicted_from_a_member_that_the_taker_does_not_ask_for():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        with paused(one):
            _wait_until_preemptible(two)
            hold(site, "mount", 1, twist="half")
            assert writable(one) == []
            assert _roles(site, disk=1)["node-0"] == "evicted"
        assert _hears_of_its_eviction(one)
        assert (writable(one), writable(two)) == ([], ["sda"])

    check(story, takeover="reserve", stack="md")


def test_a_live_holder_that_the_cluster_manager_has_evicted_loses_its_mirror():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        # The judges expect an eviction, and its alarms, only after a lost session.
        site.judges.evicted = lambda *_: None
        one.conditions.note(LAPSE)
        one.conditions.note(OUSTED)
        assert ask(two, "evict", node=one.name)["off"] is True
        hold(site, "mount", 1, twist="whole")
        assert writable(one) == []
        assert _hears_of_its_eviction(one)
        assert (writable(one), writable(two)) == ([], ["sda", "sdb"])

    check(story, takeover="reserve", stack="md")


@pytest.mark.parametrize("is_stored", [False, True])
def test_an_eviction_does_not_wait_out_the_lost_answer_to_a_write(is_stored):
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        one.power_off()
        _wait_until_preemptible(two)
        with two.conditions.under(Fault("stuck-writes", aim="roster")) as fault:
            first = Use(site, Step("open", 1))
            assert until(lambda: fault.hits, 5, every_s=0.001)
        if is_stored:
            site.network.let_arrive("stuck-writes")
        else:
            site.network.on_the_way.clear()
        assert until(lambda: _roles(site)["node-0"] == "evicted", 20)
        first.worked()  # its deadline may have passed
        assert works(site, "open", 1)

    check(story, takeover="reserve")


def test_a_new_daemon_with_slow_disks_promises_the_reservation_that_the_node_has():
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        sleep(3)
        with one.conditions.under(Fault("slow-disks", 1.5, "keys")):
            play(site, [Step("kill-daemon")])
            assert until(lambda: one.boot.verb("status").get("ok"), 30, every_s=0.1)
            sleep(0.1)
            hold(site, "open", disk=1)
        assert [lease["guarantee"] for lease in leases(one)] == ["reservation"] * 2
        one.power_off()
        _wait_until_preemptible(two)
        assert works(site, "open", 1, disk=1)

    check(story, takeover="reserve", stack="partitions")


def test_a_node_leaves_the_lun_with_its_last_lease_although_an_earlier_release_has_no_answer_yet():
    """Otherwise it stays a writer without a lease, and the next node evicts it."""

    def story(site):
        first, second = hold(site, "open"), hold(site, "open", disk=1)
        first.thread.wake()
        hit(site, Fault("stuck-writes", aim="release"))
        end(second)
        assert until(lambda: len(site.etcd.records(f"res/{site.luns[0].name}/")) == 1, 10, every_s=0.001)
        assert not site.luns[0].array.keys
        hold(site, "open")
        assert site.luns[0].array.type

    check(story, stack="volumes", takeover="reserve")


def test_it_leaves_the_lun_also_while_a_caller_waits_for_the_volume_of_that_release():
    def story(site):
        hold(site, "open").thread.wake()
        hit(site, Fault("stuck-writes", aim="release"))
        site.network.let_arrive("stuck-writes")
        hold(site, "guest", 1)
        Use(site, Step("migrate"))
        site.nodes[1].boot.running["daemon"].stopped_until_s = world.now + 10  # it offers nothing
        assert works(site, "open", disk=1)
        assert until(lambda: len(site.etcd.records(f"res/{site.luns[0].name}/")) == 1, 5, every_s=0.001)
        assert list(site.luns[0].array.keys) == ["node-1,i,0x0"]

    check(story, stack="volumes", takeover="reserve")
