# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks that count as shared while a peer's list of them cannot be read."""

from lab_node import OTHER, disk, run
from lab_reconciling import Round

from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import NodeRecord


def test_it_sees_what_it_saw_and_each_disk_that_does_not_look_local(node, tmp_path):
    async def seen(record):
        node.store.seen = (record,)
        await turn.go()
        return {*node.devices.other_nodes.nodes_by_lun()} & {"wwn-saw", "wwn-own", "wwn-san"}

    async def scenario():
        told = NodeRecord(OTHER, "digest", ("wwn-saw",), live=True)
        assert await seen(told) == {"wwn-saw"}
        assert await seen(NodeRecord(OTHER, "", (), live=True, luns_unknown=True)) == {"wwn-saw", "wwn-san"}
        assert await seen(told) == {"wwn-saw"}

    for minor, (name, way) in enumerate({"saw": "local", "own": "local", "san": "fc"}.items()):
        node.add(disk(DevNum(65, minor * 16), name, ResourceId(f"wwn-{name}"), attached_by=way))
    turn = Round(node, tmp_path / "seen.json")
    run(scenario())
