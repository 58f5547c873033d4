# SPDX-License-Identifier: GPL-2.0-or-later
"""A node whose lease was taken over stops the uses of that lease, and no other. The judge ``wrong-stop`` watches."""

from __future__ import annotations

import base64
import contextlib

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, records, refusal, works, writable

from enforcer.daemon.offline import detaching
from tools.rig import labels
from tools.simulation.conditions import Fault
from tools.simulation.episodes.depositions import Deposition, depose
from tools.simulation.etcd import ROOT
from tools.simulation.judges import messages
from tools.simulation.judges.stops import BOUND_S
from tools.simulation.play import play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step


def stops(node):
    return [each for each in ask(node, "status")["findings"] if each["code"] == "taken-over"]


def kinds(node):
    return [record["kind"] for record in records(node)]


@contextlib.contextmanager
def confirmed(site):
    """Confirm node 0 as fenced while it is away."""
    one, two = site.nodes
    with away(one):
        sleep(TTL_S + 3)
        site.judges.stops.given_up.add(one.boot.id)
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        yield


def delete_leases(site, part=""):
    """Remove the leases of node 0, as only a copy of it, or its own later self, would."""
    site.judges.lose_leases()
    for key in [key for key in site.etcd.records("res/") if key.endswith(f"{part}/node-0")]:
        op = {"request_delete_range": {"key": base64.b64encode(f"{ROOT}res/{key}".encode()).decode()}}
        assert site.etcd.call("/v3/kv/txn", {"success": [op]}, "node-0 by hand")[0] == 200
    assert not [key for key in site.etcd.records("res/wwn") if key.endswith(f"{part}/node-0")]


@contextlib.contextmanager
def losing_leases(site):
    """Expect the warnings of a node whose leases vanish."""
    with site.nodes[0].conditions.under(Fault(messages.LAPSE, hits=1)):
        yield


@pytest.mark.parametrize(
    ("stack", "what"),
    [
        ("disks", Deposition("mount", beside=True)),
        ("disks", Deposition("open", leaves=True, meanwhile="kill-daemon")),
        ("partitions", Deposition("mount", beside=True, leaves=True, meanwhile="restart")),
        ("partitions", Deposition("open", beside=True, forced=True)),
        ("volumes", Deposition("guest", beside=True, leaves=True, at_return="kill-daemon")),
        ("multipath", Deposition("open")),
        ("md", Deposition("fsconfig", "open", leaves=True)),
        ("btrfs", Deposition("mount", meanwhile="kill-daemon")),
    ],
)
def test_each_kind_of_use_stops_and_the_one_beside_it_goes_on(stack, what):
    def story(site):
        depose(site, what)
        assert "alarm" in kinds(site.nodes[0])

    check(story, stack=stack)


def test_a_raw_writer_on_the_other_member_stops_with_the_mirror():
    def story(site):
        hold(site, "mount")
        hold(site, "open")
        with confirmed(site):
            assert works(site, "open", 1, disk=1)
        sleep(BOUND_S)
        assert not writable(site.nodes[0])

    check(story, stack="md")


def test_the_cut_of_a_partition_ends_only_when_its_offline_disk_is_back():
    def story(site):
        one, _ = site.nodes
        lost = hold(site, "mount")
        hold(site, "mount", disk=1)
        with confirmed(site):
            assert works(site, "mount", 1)
        sleep(BOUND_S)
        block = one.boot.kernel.block
        with one.conditions.under(Fault("disk-down", hits=1)):
            block.set_down(block.disks()[0], True)
            end(lost)
            sleep(5)
            assert "cut-over" not in kinds(one)
            assert sum("sda1 stays read-only until its disk is online" in line for line in world.trace) == 1
            block.set_down(block.disks()[0], False)
        assert until(lambda: "cut-over" in kinds(one), 5)

    check(story, stack="partitions")


def test_status_and_the_audit_log_report_it_until_the_use_ends_and_the_new_holder_is_not_disturbed():
    def story(site):
        one, _ = site.nodes
        lost = hold(site, "mount")
        hold(site, "mount", disk=1)
        with confirmed(site):
            hold(site, "mount", node=1)
        sleep(BOUND_S)
        assert writable(one) == ["sdb"]
        (stop,) = stops(one)
        assert stop["message"] == f"{site.luns[0].name}: its lease was taken over, so its uses here are stopped"
        assert [x["reason"] for x in records(one) if x["kind"] == "alarm"] == [stop["message"]]
        assert not works(site, "mount")
        assert works(site, "open", node=1)
        play(site, [Step("kill-daemon")])
        sleep(BOUND_S)
        assert stops(one) == [stop] and kinds(one).count("alarm") == 1
        end(lost)
        assert not stops(one) and until(lambda: "stop-over" in kinds(one), BOUND_S)

    check(story)


@pytest.mark.parametrize("beside", [False, True])
def test_a_lun_is_cut_only_if_nothing_else_here_uses_it(beside):
    def story(site):
        one, _ = site.nodes
        hold(site, "mount")
        if beside:
            hold(site, "mount", disk=1)
        with confirmed(site):
            hold(site, "mount", node=1)
        sleep(BOUND_S)
        assert (writable(one), "cut" in kinds(one)) == ((["sda2"], False) if beside else ([], True))

    check(story, stack="partitions")


def test_a_confirmation_alone_stops_nothing_and_a_takeover_long_after_it_does():
    def story(site):
        one, _ = site.nodes
        hold(site, "mount")
        with confirmed(site):
            play(site, [Step("kill-daemon")])
        sleep(2 * BOUND_S)
        assert writable(one) == ["sda"] and not stops(one)
        hold(site, "mount", node=1)
        site.judges.stops.must_stop(one.boot.kernel)

    check(story)


def test_a_resumed_machine_that_is_not_fenced_stops_and_gets_the_disk_again_after_its_use():
    def story(site):
        one, _ = site.nodes
        lost = hold(site, "open")
        with losing_leases(site):
            with away(one):
                sleep(TTL_S + 3)
                site.judges.stops.given_up.add(one.boot.id)
                delete_leases(site)
                assert works(site, "open", node=1)
            sleep(TTL_S + BOUND_S)
            assert not writable(one) and stops(one)
            assert "its uses here are stopped" in refusal(site, "open")["reason"]
            assert works(site, "open", node=1), "its stopped use has taken the lease again"
            end(lost)
            sleep(2)
            assert works(site, "open")

    check(story)


def test_mode_audit_stops_nothing():
    def story(site):
        one, _ = site.nodes
        hold(site, "mount")
        rule = one.place / "policy.d/50-san.toml"
        rule.write_text(rule.read_text().replace('"enforce"', '"audit"'))
        ask(one, "policy-reload")
        with confirmed(site):
            hold(site, "mount", node=1)
        sleep(2 * BOUND_S)
        assert writable(one) == ["sda"] and not stops(one)

    check(story)


def test_a_hand_over_stops_nothing():
    def story(site):
        one, _ = site.nodes
        hold(site, "guest")
        ask(one, "handover", volume=labels.volume_names(0)[0].replace("-", "/"), to="node-1")
        with confirmed(site):
            hold(site, "open", node=1)
        sleep(2 * BOUND_S)
        assert writable(one) == ["dm-0"] and not stops(one)

    check(story, stack="volumes")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_deleted_record_stops_nothing_although_another_node_has_got_a_partition_beside_it(restarts):
    def story(site):
        one, _ = site.nodes
        hold(site, "mount")
        assert works(site, "mount", node=1, disk=1)
        sleep(BOUND_S)
        with losing_leases(site):
            if restarts:
                with one.conditions.under(Fault("kill-daemon", hits=1)):
                    one.boot.kill("daemon", 1)
            delete_leases(site, "p1")
            sleep(3 * BOUND_S)
        assert writable(one) == ["sda1"] and not stops(one)
        assert "in use on node-0" in refusal(site, "mount", node=1)["reason"]

    check(story, stack="partitions")


def test_a_restored_store_stops_nothing_although_another_node_has_got_a_partition_beside_it():
    def story(site):
        one, two = site.nodes
        snapshot = site.etcd.snapshot()
        hold(site, "mount")
        sleep(6)
        with (
            one.conditions.under(Fault(messages.RESTORED, hits=1)),
            two.conditions.under(Fault(messages.RESTORED, hits=1)),
        ):
            site.judges.lose_leases()
            site.etcd.restore(snapshot)
            sleep(BOUND_S)
            ask(two, "store-rebuild", within_s=60)
            assert until(lambda: works(site, "mount", node=1, disk=1), 3 * TTL_S, every_s=3)
            sleep(2 * BOUND_S)
        assert writable(one) == ["sda1"] and not stops(one)

    check(story, stack="partitions")


def test_a_use_that_has_begun_without_the_gate_is_not_stopped_for_the_lease_of_an_earlier_one():
    def story(site):
        one, _ = site.nodes
        earlier = hold(site, "mount")
        with one.conditions.under(Fault("kill-daemon", hits=1)):
            one.boot.kill("daemon", 1000)
            detaching.unload(one.settings, "enforcer off")
            one.boot.kernel.gate.enforces = False
            end(earlier)
            with confirmed(site):
                assert works(site, "mount", node=1)
                sleep(BOUND_S)
            hold(site, "mount", twist="early")
            one.boot.kernel.gate.enforces = True
            one.boot.start("daemon")
            sleep(2 * BOUND_S)
        assert writable(one) == ["sda"] and not stops(one)

    check(story)
