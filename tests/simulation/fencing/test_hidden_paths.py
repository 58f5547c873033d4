# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest whose hypervisor has two paths behind its one disk can write by both, and promises no reservation."""

import pytest
from lab_site import TTL_S, ask, away, check, edit_settings, end, hold, leases, refusal, restart, works, writable

from tools.simulation.judges.messages import HIDDEN_PATHS
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.wirings import findings, give_second_paths, make_guest

WHY = "the hypervisor has more paths"


def _guest(site, number=0):
    node = site.nodes[number]
    make_guest(node)
    give_second_paths(site, node)
    return node


def _promised(site):
    return {key.rpartition("/")[2]: lease["guarantee"] for key, lease in site.etcd.records("res/").items()}


def _says_why(node):
    return WHY in findings(node).get("reservation-missing", "")


def _wait_until_preemptible(taker):
    assert until(lambda: any(lease["liveness"] == "preemptible" for lease in leases(taker)), 3 * TTL_S, every_s=1)


@pytest.mark.parametrize("stack", ["disks", "partitions", "multipath"])
def test_it_never_reserves_leaves_no_key_and_says_why_also_after_a_restart(stack):
    def story(site):
        guest, array = _guest(site), site.luns[0].array
        hold(site, "mount")
        assert (array.keys, _promised(site)) == ({}, {"node-0": "none"}) and "reserve" not in array.changes()
        assert _says_why(guest)
        play(site, [Step("restart")])
        sleep(READY_S)
        assert _says_why(guest)

    check(story, takeover="reserve", stack=stack)


@pytest.mark.parametrize("stack", ["disks", "partitions"])
def test_its_first_mount_promises_a_cut_instead(stack):
    def story(site):
        guest = _guest(site)
        for number, node in enumerate(site.nodes):
            edit_settings(node, 'cut = "3s"', 'cut = "3s"\nreservation = ["wwn-*"]')
            restart(site, number)
        sleep(TTL_S)
        hold(site, "mount")
        assert (site.luns[0].array.keys, _promised(site)) == ({}, {"node-0": "cut"}) and _says_why(guest)

    check(story, takeover="cut", stack=stack)


@pytest.mark.parametrize("stack", ["disks", "multipath"])
def test_a_guest_that_sees_all_paths_keeps_its_reservation(stack):
    def story(site):
        make_guest(site.nodes[0])
        hold(site, "mount")
        if stack == "multipath":  # the storage keeps the key of a path that was removed
            play(site, [Step("disk-gone", for_s=6)])
        sleep(5)
        assert _promised(site) == {"node-0": "reservation"} and findings(site.nodes[0]) == {}

    check(story, takeover="reserve", stack=stack)


def test_a_guest_that_has_lost_one_of_two_disks_keeps_its_reservation_on_a_shared_lun():
    def story(site):
        block = site.nodes[0].boot.kernel.block
        make_guest(site.nodes[0])
        second = block.add_disk(site.luns[0], "node-0,i,0x1")
        sleep(READY_S)
        hold(site, "mount")
        block.remove(second)
        sleep(TTL_S)
        assert len(site.luns[0].array.keys) == 2 and _promised(site) == {"node-0": "reservation"}

    check(story, takeover="reserve", stack="partitions")


def test_a_path_that_the_hypervisor_gains_after_a_restart_is_noticed_on_a_shared_lun():
    def story(site):
        guest, array = site.nodes[0], site.luns[0].array
        make_guest(guest)
        hold(site, "mount")
        play(site, [Step("restart")])
        sleep(READY_S)
        array.keys["a new path of the hypervisor"] = next(iter(array.keys.values()))
        guest.conditions.note(HIDDEN_PATHS)
        assert until(lambda: _promised(site) == {"node-0": "none"}, TTL_S) and _says_why(guest)

    check(story, takeover="reserve", stack="partitions")


def test_a_node_that_is_no_guest_keeps_its_reservation_although_the_storage_lists_its_key_twice():
    def story(site):
        give_second_paths(site, site.nodes[0])
        hold(site, "mount")
        sleep(5)
        assert len(site.luns[0].array.keys) == 4 and _promised(site) == {"node-0": "reservation"}

    check(story, takeover="reserve", stack="multipath")


def test_the_reservation_is_given_up_when_the_hypervisor_gains_a_path():
    def story(site):
        guest, array = site.nodes[0], site.luns[0].array
        make_guest(guest)
        hold(site, "open")
        assert _promised(site) == {"node-0": "reservation"}
        judge, site.judges.evicted = site.judges.evicted, lambda *_: None  # the new path is refused until the next look
        give_second_paths(site, guest)
        assert until(lambda: not array.keys, 3)
        site.judges.evicted = judge
        assert _promised(site) == {"node-0": "none"} and _says_why(guest)
        assert works(site, "open")
        sleep(5)
        assert works(site, "open") and list(findings(guest)) == ["reservation-missing"]

    check(story, takeover="reserve")


def test_it_joins_the_reservation_of_a_shared_lun_without_a_promise_and_is_not_evicted():
    def story(site):
        guest, other = _guest(site), site.nodes[1]
        hold(site, "mount", 1, disk=1)
        for _ in range(2):  # the second time, it knows its hypervisor
            use = hold(site, "mount")
            sleep(3)
            assert writable(guest) and _promised(site) == {"node-0": "none", "node-1": "reservation"}
            assert _says_why(guest) and "register it again" in other.boot.verb("evict", node=guest.name)["error"]
            end(use)
            assert until(lambda: list(site.luns[0].array.keys) == ["node-1,i,0x0"], 10)

    check(story, takeover="reserve", stack="partitions")


@pytest.mark.parametrize(("stack", "lio"), [("disks", False), ("disks", True), ("volumes", False)])
def test_it_evicts_nobody_and_gets_the_disk_after_a_fencing(stack, lio):
    def story(site):
        holder, guest, array = site.nodes[0], _guest(site, 1), site.luns[0].array
        hold(site, "open")
        keys = dict(array.keys)
        with away(holder):
            _wait_until_preemptible(guest)
            for _ in range(2):
                assert WHY in refusal(site, "open", 1)["reason"] and writable(holder)
            assert until(lambda: array.keys == keys, 10) and _says_why(guest)
            holder.power_off()
        ask(guest, "fence-confirm", node=holder.name, boot_id=holder.boot.id)
        hold(site, "open", 1)
        assert writable(guest) and _promised(site) == {"node-1": "none"}
        assert stack == "volumes" or not array.keys

    check(story, takeover="reserve", stack=stack, lio=lio)


def test_the_trial_fails_and_leaves_no_key_and_with_one_path_it_brings_the_reservation_back():
    def story(site):
        guest, lun = _guest(site), site.luns[0]
        found = ask(guest, "reservation-test", lun=lun.name)
        (failed,) = (each for each in found["checks"] if not each["ok"])
        assert not found["fit"] and WHY in failed["says"] and not lun.array.keys
        assert works(site, "mount") and _says_why(guest)
        assert until(lambda: not _promised(site), 10)
        lun.array.twins.clear()
        assert ask(guest, "reservation-test", lun=lun.name)["fit"] and findings(guest) == {}
        hold(site, "mount")
        assert _promised(site) == {"node-0": "reservation"}

    check(story, takeover="reserve")
