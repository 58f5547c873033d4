# SPDX-License-Identifier: GPL-2.0-or-later
"""A hypervisor gives one disk to two nodes: as SCSI with a WWN, and as virtio-blk, which shows no WWN."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_node import OTHER, Node, run
from lab_reconciling import Round

from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import DevNum, ResourceId, UseKind
from enforcer.model.lease import NodeRecord
from enforcer.policy.rules import Match, Rule
from tools.rig.machine import Machine, naa, page83

WWN, SERIAL = "wwn-0x5000c50015ea71ac", "virtio-data"
SDA, VDB = DevNum(8, 0), DevNum(254, 16)
ALL = Rule("all", frozenset(UseKind) - {UseKind.UMOUNT}, match=Match(device=("*",)))


def begin(node: Node, machine: Machine, *others: PublishedFacts) -> Round:
    node.there.clear()
    for device in machine.ids().resolve_all():
        node.add(device)
    turn = Round(node, machine.root / "seen.json")
    turn.start()
    turn.guard(ALL)
    node.store.seen = tuple(NodeRecord(OTHER, "ab", tuple(other.entries()), True) for other in others)
    return turn


@pytest.fixture
def scsi(tmp_path: Path) -> Machine:
    machine = Machine(tmp_path / "scsi")
    machine.scsi("sda", "8:0", serial="data", model="QEMU HARDDISK", vpd83=page83(naa("5000c50015ea71ac")))
    return machine


def test_the_scsi_node_takes_the_name_of_virtio_blk_too_while_another_node_has_it(node: Node, scsi: Machine) -> None:
    async def scenario() -> None:
        turn = begin(node, scsi, PublishedFacts(frozenset({SERIAL})))
        await turn.go()
        theirs = node.store.hold(ResourceId(SERIAL))
        denied = await node.refused(node.devices.known[SDA].device)
        assert [b.lease for b in denied.blocking] == [theirs]
        assert node.devices.other_nodes.seen_by(node.devices.known[SDA].device) == {OTHER.node}

    run(scenario())


def test_among_scsi_nodes_the_wwn_is_its_only_name(node: Node, scsi: Machine) -> None:
    """Many machines have a disk with the serial number "data"."""

    async def scenario() -> None:
        another = PublishedFacts(frozenset({"wwn-0x5000c50015ea71ad"}), former=frozenset({SERIAL}))
        turn = begin(node, scsi, another)
        await turn.go()
        device = node.devices.known[SDA].device
        assert device.resources == (ResourceId(WWN),) and not node.devices.other_nodes.seen_by(device)

    run(scenario())


def test_the_node_with_virtio_blk_knows_that_the_disk_is_shared(node: Node, scsi: Machine, tmp_path: Path) -> None:
    machine = Machine(tmp_path / "blk")
    machine.plain("vdb", "254:16", serial="data")

    async def scenario() -> None:
        theirs = begin(node, scsi)
        await theirs.go()
        turn = begin(node, machine, node.devices.publication.published())
        await turn.go()
        assert node.devices.other_nodes.seen_by(node.devices.known[VDB].device) == {OTHER.node}

    run(scenario())
