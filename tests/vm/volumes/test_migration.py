# SPDX-License-Identifier: GPL-2.0-or-later
"""A guest that writes all the time moves between the nodes, in real QEMUs. The storage's log is the witness."""

from __future__ import annotations

import json
from statistics import median

import pytest

from tools.lab import pace
from tools.lab.ends import GATE_DOWN
from tools.lab.guest import UUID, Guest

KINDS = pytest.mark.parametrize("by_itself", [True, False], ids=["auto-read-only", "always-writable"])
DD = "dd if=/dev/zero of=/dev/vg/disk count=1 conv=notrunc,fsync"
HOLD = "mkfifo /run/silent; exec dd of=/dev/vg/disk conv=notrunc <>/run/silent"


def handovers(vg):
    return sum("handover" in lease for lease in vg.leases())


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


@pytest.mark.parametrize(
    ("dies", "step"),
    [
        ("target", "taken"),
        *(
            pytest.param(*case, marks=pytest.mark.soak)
            for case in (("source", "offered"), ("source", "taken"), ("source", "switched"), ("target", "switched"))
        ),
    ],
)
def test_a_death_in_a_migration_frees_nothing(vg, cluster, one, two, dies, step):
    guest = Guest(vg, by_itself=False)
    guest.start(one)
    if step == "offered":
        assert "guest" in cluster.ask(one, "handover", volume="vg/disk", to="node-2")
    else:
        guest.start(two, incoming=True)
    if step == "switched":
        guest.switch(one, two)
    dead, left = (one, two) if dies == "source" else (two, one)
    dead.power_off()
    if (left is two) == (step == "switched"):
        guest.wait_writing(left)
    if left.name in guest.qemus:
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
