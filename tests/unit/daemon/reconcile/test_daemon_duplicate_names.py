# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks that a hypervisor gives to several machines, with serial numbers that agree in their first 20 bytes."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_node import OTHER, Node, run
from lab_reconciling import Round

from enforcer.kernel.abi import GuardState
from enforcer.model.disks.disk_facts import read
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import NodeRecord
from tools.rig.machine import Machine

SERIAL = "shared-database-disk"  # of shared-database-disk-1 and shared-database-disk-2
NAME = ResourceId(f"virtio-{SERIAL}")
VDB, VDC = DevNum(254, 16), DevNum(254, 32)


@pytest.fixture
def turn(node: Node, tmp_path: Path) -> Round:
    """A node that sees both of them, with the shipped defaults and no rule."""
    machine = Machine(tmp_path / "machine")
    for dev, name in ((VDB, "vdb"), (VDC, "vdc")):
        machine.plain(name, str(dev), f"pci0/{name}", serial=SERIAL)
    node.there.clear()
    for device in machine.ids().resolve_all():
        node.add(device)
    made = Round(node, tmp_path / "seen.json")
    made.start()
    made.guard()
    return made


def test_two_nodes_that_see_them_notify_each_other_and_neither_may_use_them_unasked(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go()
        assert turn.node.state(VDB) is GuardState.UNGUARDED, "one machine with such disks works as before"
        ((entries, _),) = turn.node.store.published
        assert read(entries).luns == {NAME.lun}
        turn.node.store.seen = (NodeRecord(OTHER, "ab", tuple(entries), True),)  # it has the same disks
        await turn.go()
        assert [turn.node.state(dev) for dev in (VDB, VDC)] == [GuardState.FREE] * 2

    run(scenario())


def test_the_lease_of_one_keeps_other_nodes_off_both(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go()
        theirs = turn.node.store.hold(NAME)
        for dev in (VDB, VDC):
            denied = await turn.node.refused(turn.node.devices.known[dev].device)
            assert [each.lease for each in denied.blocking] == [theirs]

    run(scenario())
