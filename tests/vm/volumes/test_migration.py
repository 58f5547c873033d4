# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest that writes all the time moves between the nodes, in real QEMUs. The storage's log is the witness."""

from __future__ import annotations

import json
from statistics import median

import pytest

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.uses.guest import RESTORES, UUID, Drive, Guest

KINDS = pytest.mark.parametrize("by_itself", [True, False], ids=["auto-read-only", "always-writable"])
DD = "dd if=/dev/zero of=/dev/vg/disk count=1 conv=notrunc,fsync"
HOLD = "mkfifo /run/silent; exec dd of=/dev/vg/disk conv=notrunc <>/run/silent"


MAP = "/dev/mapper/mpatha"
MULTIPATH = """modprobe -a dm_multipath dm_round_robin
table="0 $(blockdev --getsz {0}) multipath 0 0 1 1 round-robin 0 2 1 {0} 1000 {1} 1000"
dmsetup create --noudevsync mpatha --uuid mpath-{wwn:x} --table "$table" && dmsetup mknodes"""


def handovers(vg):
    return sum("handover" in lease for lease in vg.leases())


def conflicts(cluster, node):
    return [r["reason"] for r in cluster.records(node) if r["kind"] == "conflict"]


def drive_without_lvm(vg, kind):
    cluster = vg.cluster
    if kind == "partition":
        return Drive(cluster.disk, 129 << 20, lambda node: f"{node.device(cluster.disk)}2")
    if kind == "lun":
        return Drive(cluster.disk, 0, lambda node: node.device(cluster.disk))
    for node in cluster.nodes:
        vg.works(node, MULTIPATH.format(*node.paths(cluster.twin), wwn=cluster.twin.wwn))
    return Drive(cluster.twin, 0, lambda _: MAP)


@KINDS
def test_a_guest_that_moves_has_one_writer(vg, cluster, one, two, by_itself):
    guest = Guest(vg, by_itself=by_itself)
    guest.start(one)
    guest.start(two, incoming=True)
    assert "in use on node-1" in vg.refused(two, DD)
    guest.switch(one, two)
    assert "in use on node-2" in vg.refused(one, DD)
    if by_itself:
        assert "error" in guest.ask(one, "cont"), "the guest must not run twice"
    guest.quit(one)
    guest.migrate(two, one)
    guest.quit(one)
    assert len(guest.pauses_s()) == 2
    vg.wait_free()
    one.put("/run/two.jsonl", two.get("/var/log/enforcer/audit.jsonl"))
    both = "audit timeline --file /run/two.jsonl --file /var/log/enforcer/audit.jsonl"
    assert "No two nodes overlapped" in vg.works(one, cluster.cli(both))


@pytest.mark.parametrize("kind", ["lun", "partition", "multipath"])
def test_a_guest_moves_without_lvm(vg, cluster, one, two, kind):
    drive = drive_without_lvm(vg, kind)
    guest = Guest(vg, by_itself=False, drive=drive)
    guest.start(one)
    guest.start(two, incoming=True)
    for node in cluster.nodes:
        for path in {drive.path(node), node.device(drive.disk)}:
            assert "being handed over" in vg.refused(node, DD.replace("/dev/vg/disk", path))
    guest.switch(one, two)
    guest.quit(one)
    pace.until(60, lambda: handovers(vg) == 0, "the hand-over does not end")
    vg.works(two, cluster.cli(f"handover {drive.path(two)} --to node-1"))
    guest.start(one, incoming="defer")
    guest.ask(one, "migrate-incoming", uri=guest.address(one))
    guest.switch(two, one)
    guest.quit(two)
    guest.quit(one)
    assert len(guest.pauses_s()) == 2
    vg.wait_free()
    assert conflicts(cluster, one) == conflicts(cluster, two) == []


def test_a_saved_guest_is_not_restored_while_it_runs_elsewhere(vg, cluster, one, two):
    guest = Guest(vg, by_itself=False)
    guest.start(two)
    guest.save(two)
    vg.wait_free()
    guest.start(one)
    for way in RESTORES:
        since_ns = cluster.now_ns(two)
        guest.restore(two, way)
        guest.wait_writing(one)
        assert guest.writers() == ["node2", "node1"], way
        assert "may restore a saved state" in cluster.new_records(two, since_ns)[0]["reason"]
    guest.start(two, incoming=True)  # a migration that fails leaves its offer for a moment
    guest.quit(two)
    guest.restore(two, "defer")
    assert guest.writers() == ["node2", "node1"]
    guest.quit(one)
    for way in RESTORES:
        vg.wait_free()
        guest.restore(two, way)
        guest.wait_writing(two)
        guest.quit(two)


def test_a_handover_in_which_both_go_on_writing_is_a_conflict(vg, cluster, one, two):
    guest = Guest(vg, by_itself=False)
    guest.start(one)
    guest.start(two, incoming=True)
    guest.switch(one, two)
    assert guest.qemus[one.name].runs_after(15)  # the old QEMU may stay, as long as it is silent
    assert guest.writers() == ["node1", "node2"] and conflicts(cluster, one) == conflicts(cluster, two) == []
    guest.ask(one, "cont")
    pace.until(60, lambda: all(conflicts(cluster, node) for node in cluster.nodes), "no alarm on both nodes")
    assert len(guest.writers()) > 3
    for node in cluster.nodes:
        (warning,) = cluster.ask(node, "status")["warnings"]
        assert warning.startswith("IN USE ON TWO NODES") and "is still written on node-1" in warning
        since_ns = cluster.now_ns(node)
        assert not vg.run(node, DD).ok
        assert "in use on two nodes" in cluster.only_record(node, since_ns)["reason"]
    guest.quit(one)
    pace.until(60, lambda: not any(cluster.ask(n, "status")["warnings"] for n in cluster.nodes), "the alarm stays")
    guest.wait_writing(two)


def test_only_the_same_guest_gets_the_volume_and_a_failed_migration_leaves_nothing(vg, one, two):
    guest = Guest(vg, by_itself=False)
    guest.start(one)
    for command in (guest.command(two), guest.command(two, incoming=True, uuid=UUID.replace("6", "7"))):
        assert "in use on node-1" in vg.refused(two, f"timeout 60 {command}")
    vg.works(two, "cp /bin/dd /run/libvirtd")
    assert "Read-only file system" in vg.run(two, DD.replace("dd", "/run/libvirtd")).err
    guest.start(two, incoming=True)
    assert handovers(vg) == 2
    guest.quit(two)
    pace.until(60, lambda: handovers(vg) == 0, "the hand-over does not end")
    guest.wait_writing(one)
    guest.quit(one)
    assert guest.pauses_s() == []


@pytest.mark.parametrize("dies", ["source", pytest.param("target", marks=pytest.mark.soak)])
def test_a_death_in_a_migration_frees_nothing(vg, cluster, one, two, dies):
    """The node dies after the switch. tests/simulation/fencing/test_dead_holders.py tries the earlier moments."""
    guest = Guest(vg, by_itself=False)
    guest.start(one)
    guest.start(two, incoming=True)
    guest.switch(one, two)
    dead, left = (one, two) if dies == "source" else (two, one)
    dead.power_off()
    if left is two:
        guest.wait_writing(left)
    guest.quit(left)
    marks = vg.marks()
    pace.until(60, lambda: [x["liveness"] for x in vg.leases(left)] == ["stranded"], "its lease is not stranded")
    for incoming in (False, True):
        said = vg.refused(left, f"timeout 60 {guest.command(left, incoming=incoming)}")
    assert not vg.writes(left, marks)
    vg.works(left, cluster.cli(said[said.index("fence confirm") :]))
    guest.start(left)


def test_a_handover_by_hand_is_for_one_program_in_one_boot(vg, cluster, one, two):
    vg.make("disk")
    one.spawn(HOLD)
    pace.until(20, lambda: bool(vg.leases()), "dd takes no lease")
    by_hand = cluster.cli("handover vg/disk --to node-2 --json")
    assert json.loads(vg.works(one, by_hand))["guest"] == "program:dd"
    assert "being handed over" in vg.refused(two, "mount /dev/vg/disk /run/m")
    assert "being handed over" in vg.refused(two, "/run/attempt open /dev/vg/disk")
    heir = two.spawn(HOLD)
    pace.until(20, lambda: handovers(vg) == 2, "the heir gets no lease")
    for node in (one, two):
        assert "being handed over" in vg.refused(node, DD)
    heir.kill()
    pace.until(20, lambda: len(vg.leases()) == 1, "the heir keeps its lease")
    vg.works(one, by_hand)
    two.power_off()
    vg.boot(two)
    assert handovers(vg) == 1
    assert "in use on node-1" in vg.refused(two, f"vgchange -qay vg && {DD}")


@KINDS
@pytest.mark.soak
def test_fifty_migrations_lose_no_write(vg, cluster, one, two, by_itself):
    """It also prints the pauses, with the gate and without."""
    guest, nodes = Guest(vg, by_itself=by_itself), [one, two]
    guest.start(one)
    for number in range(60):
        if number == 50:
            for node in nodes:
                vg.works(node, GATE_DOWN)
        guest.migrate(*nodes)
        nodes.reverse()
    guest.quit(one)
    pauses = guest.pauses_s()
    assert len(pauses) == 60
    for what, some in (("with the gate", pauses[:50]), ("without", pauses[50:])):
        print(f"pause {what}: median {median(some):.2f} s, longest {max(some):.2f} s")
