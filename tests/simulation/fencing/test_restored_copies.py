# SPDX-License-Identifier: GPL-2.0-or-later
"""The restored backup of a virtual machine frees no lease of its original, and a real reboot frees all."""

import errno
import shutil

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, refusal, restart, works, writable

from enforcer.keeper import boot_counter
from enforcer.node import machine
from tests.simulation.leases.test_store_moves import leave
from tools.simulation.conditions import Fault
from tools.simulation.episodes import acts
from tools.simulation.episodes.copies import Backup, until_ready
from tools.simulation.judges import messages
from tools.simulation.machine import full_filesystems
from tools.simulation.scheduler import sleep, until, world

EVERY_S = 20


@pytest.fixture
def often(monkeypatch):
    monkeypatch.setattr(boot_counter, "INTERVAL_S", EVERY_S)


def count_of(site, boot):
    return site.etcd.records("count/").get(boot.id, {}).get("count")


def must_be_refused(site, original):
    """Check that no node gets the original's disk, and that all name the command which frees it."""
    command = f"enforcer fence confirm {original.name} --boot-id {original.boot.id}"
    for number, node in enumerate(site.nodes):
        refused = refusal(site, "mount", number)
        assert "restore of a backup" in refused["reason"] and refused["remedy"] == command
        (stranded,) = (each for each in ask(node, "status")["findings"] if each["code"] == "stranded")
        assert stranded["remedy"].endswith(command)
    assert writable(original) == ["sda"]


def reboot(site, node):
    node.power_off()
    sleep(1)
    node.power_on()
    until_ready(site, node)


def must_free_its_disk(site):
    reboot(site, site.nodes[0])
    assert works(site, "mount", 1) and works(site, "mount")


@pytest.mark.parametrize("made", ["in an earlier boot", "before the first lease", "under the lease"])
@pytest.mark.parametrize("takeover", ["none", "reserve"])
def test_a_copy_needs_a_confirmation(often, made, takeover):
    def story(site):
        original = site.nodes[0]
        backup = Backup(original)
        if made == "in an earlier boot":
            reboot(site, original)
        hold(site, "mount")
        sleep(2)
        if made == "under the lease":
            backup = Backup(original)
            sleep(EVERY_S + 2)
        with away(original):
            copy = backup.start(site, 0)
            until_ready(site, copy)
            sleep(TTL_S)  # from now on, a node may evict
            must_be_refused(site, original)
            original.power_off()
        ask(copy, "fence-confirm", node=original.name, boot_id=original.boot.id)
        assert works(site, "mount") and works(site, "mount", 1)

    check(story, takeover=takeover)


def test_a_copy_that_counts_further_than_its_original_and_reboots_frees_only_its_own_leases(often):
    def story(site):
        original = site.nodes[0]
        backup = Backup(original)
        hold(site, "mount")
        sleep(2)
        with away(original):
            copy = backup.start(site, 0)
            until_ready(site, copy)
            hold(site, "mount", disk=1)
            assert until(lambda: (count_of(site, copy.boot) or 0) > count_of(site, original.boot), 60, every_s=1)
            reboot(site, copy)
            assert works(site, "mount", 1, disk=1)
            must_be_refused(site, original)

    check(story)


def test_a_young_copy_that_has_waited_beside_its_original_is_old_when_that_loses_etcd(often):
    def story(site):
        original = site.nodes[0]
        hold(site, "mount")
        sleep(2)
        copy = Backup(original).start(site, 0)
        sleep(EVERY_S)
        with away(original):
            copy.boot.kill("keeper", 0.1)  # it would give up, and its unit would start it again
            until_ready(site, copy)
            must_be_refused(site, original)

    check(story)


def test_a_copy_does_not_report_for_its_original_in_a_rebuild():
    def story(site):
        original, other = site.nodes
        wrong = world.wrong
        world.wrong = lambda judge, text: "an administrator wants it rebuilt" in text or wrong(judge, text)
        backup = Backup(original)
        hold(site, "mount")
        sleep(2)
        with away(original):
            until_ready(site, backup.start(site, 0))
            ask(other, "store-rebuild", within_s=60, force=True)
            sleep(8)
            must_be_refused(site, original)

    check(story)


def test_a_copy_cannot_move_to_another_store_while_its_original_holds_a_disk():
    def story(site):
        original = site.nodes[0]
        backup = Backup(original)
        hold(site, "mount")
        sleep(2)
        with away(original):
            until_ready(site, copy := backup.start(site, 0))
            assert leave(copy).hint == f"enforcer fence confirm {original.name} --boot-id {original.boot.id}"

    check(story)


def test_it_counts_at_the_first_lease_and_then_every_five_minutes_while_it_holds_one():
    def story(site):
        boot, counts = site.nodes[0].boot, set()

        def watch(seconds):
            until(lambda: counts.add(count_of(site, boot)), seconds, every_s=1)
            return sorted(counts - {None})

        assert watch(3) == []
        use = hold(site, "mount")
        (first,) = watch(3)
        restart(site)
        assert watch(305) in ([first, first + 300], [first, first + 301])
        end(use)
        assert len(watch(305)) == 2 and [*site.etcd.records("count/")] == [boot.id]
        reboot(site, site.nodes[0])
        assert not site.etcd.records("count/")

    check(story, ttl_s=60)


def test_bare_metal_does_not_count():
    def story(site):
        site.nodes[0].boot.kernel.machine.write("proc/cpuinfo", "flags\t: fpu vme\n")
        restart(site)
        hold(site, "mount")
        sleep(3)
        assert not site.etcd.records("count/")
        must_free_its_disk(site)

    check(story)


@pytest.mark.parametrize("cut_after_s", [0.5, 2, 3.5, 5, 8])
def test_a_power_cut_during_a_count_strands_nothing(often, cut_after_s):
    def story(site):
        node = site.nodes[0]
        hold(site, "mount")
        assert until(lambda: count_of(site, node.boot), 3)
        sleep(EVERY_S - 2)
        with node.conditions.under(Fault("slow-state", 2)):
            sleep(cut_after_s)
            node.power_off()
        must_free_its_disk(site)

    check(story)


@pytest.mark.parametrize("fault", ["full", "read-only", "hangs", "lost-answers", "late-writes"])
@pytest.mark.parametrize("is_first", [True, False])
def test_a_failed_count_delays_no_renewal_and_strands_nothing(often, monkeypatch, fault, is_first):
    failing, write = [], machine.write_count

    def write_count(state_dir, *more):
        if failing == ["read-only"]:
            raise OSError(errno.EROFS, "Read-only file system", str(state_dir))
        sleep(1000 * (failing == ["hangs"]))
        write(state_dir, *more)

    monkeypatch.setattr(machine, "write_count", write_count)
    monkeypatch.setitem(messages._CAUSES, "cannot count.*Read-only", ("read-only",))

    def story(site):
        node = site.nodes[0]
        if not is_first:
            hold(site, "open", disk=1)
            sleep(2)
        before = count_of(site, node.boot)
        failing.append(fault)
        full = acts.filled(node, full_filesystems.STATE, "spent greedy")
        with full if fault == "full" else node.conditions.under(Fault(fault, 4, "record", hits=1)):
            hold(site, "mount")
            for _ in range(EVERY_S + 5):
                sleep(1)
                assert site.etcd.session_end_s(node.boot.id) > world.now + TTL_S * 3 / 4
            assert (count_of(site, node.boot) != before) is (fault in ("lost-answers", "late-writes"))
            node.power_off()
        failing.clear()
        must_free_its_disk(site)

    check(story)


def test_it_counts_again_once_there_is_space():
    def story(site):
        node = site.nodes[0]
        with acts.filled(node, full_filesystems.STATE, "spent greedy"):
            hold(site, "mount")
            assert not until(lambda: count_of(site, node.boot), 3)
        assert until(lambda: count_of(site, node.boot), 12)

    check(story)


def test_a_lost_state_directory_is_written_again_by_the_next_start():
    def story(site):
        hold(site, "mount")
        sleep(2)
        shutil.rmtree(site.nodes[0].place / "state")
        restart(site)
        must_free_its_disk(site)

    check(story)
