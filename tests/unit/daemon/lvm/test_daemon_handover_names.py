# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer handover`` takes a disk by the names that ``enforcer who`` prints."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from enforcer.daemon.lvm.volume_verbs import VolumeVerbs
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import Holder
from enforcer.util.errors import EnforcerError

LUN = "wwn-0x5000c50015ea71ac"


def handed_over(name):
    """The resources that are offered to node-2, of a node with two partitions."""
    offered = []
    partitions = [
        Device(DevNum(8, 16 + n), f"sdb{n}", (ResourceId.parse(f"{LUN}/p{n}"),), (f"{LUN}/p{n}", f"sdb{n}"))
        for n in (1, 2)
    ]

    async def nodes():
        return [SimpleNamespace(holder=Holder("node-2", "boot", "session"), live=True)]

    async def only_writer(_resources):
        return SimpleNamespace(heir_name="qemu:web")

    async def offer(resources, *_):
        offered.extend(map(str, resources))

    client = SimpleNamespace(me=SimpleNamespace(node="node-1"), store=SimpleNamespace(nodes=nodes))
    parts = SimpleNamespace(
        devices=SimpleNamespace(known={each.dev: SimpleNamespace(device=each) for each in partitions}),
        leases=SimpleNamespace(current_terms=lambda _device: SimpleNamespace(handover=None)),
    )
    verbs = VolumeVerbs(client, parts, SimpleNamespace(only_writer=only_writer, offer=offer))
    asyncio.run(verbs.handover({"volume": name, "to": "node-2"}))
    return offered


@pytest.mark.parametrize("name", ["8:17", "sdb1", f"{LUN}/p1"])
def test_a_partition_is_handed_over_by_its_number_its_name_or_its_lease(name):
    assert handed_over(name) == [f"{LUN}/p1"]


@pytest.mark.parametrize("name", ["8:1", "8:170", "8:*"])
def test_another_number_or_a_mask_hands_nothing_over(name):
    with pytest.raises(EnforcerError, match="not one LUN or partition"):
        handed_over(name)
