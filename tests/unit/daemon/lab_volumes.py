# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume group on the second LUN of a node without a kernel. Its metadata and its tables are made up."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import TABLE, Court, entry
from lab_node import ME, SECOND, B, disk

from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.lvm.groups import GroupReader, GroupSnapshot
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.kernel import abi
from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import child_resource
from enforcer.model.intent import Verdict
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.storage.identity.names import LvmUuid
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.metadata import Segment, Volume, VolumeGroupMetadata

GROUP = "g" * 32
X, Y = DevNum(253, 1), DevNum(253, 2)
NAMES = {X: "x", Y: "y"}
GUEST = 4194305  # who asks, as ``entry`` has it


def resource(name: str) -> ResourceId:
    return child_resource(B, f"lv-{name * 32}")


def volume(dev: DevNum, first: int, length: int) -> Device:
    own = resource(NAMES[dev])
    device = disk(dev, f"dm-{dev.minor}", own, below=(SECOND,), extents=((own, ((first, length),)),))
    return replace(device, aliases=(*device.aliases, "vg:vg", f"lv:vg/{NAMES[dev]}"))


def linear(first: int, length: int) -> tuple[DmTarget, ...]:
    return (DmTarget(0, length, "linear", f"{SECOND} {first}".encode()),)


class Shared:
    """``written``: first sector and length of each volume in the group's metadata."""

    def __init__(self, court: Court, monkeypatch: pytest.MonkeyPatch, managers=None) -> None:
        self.court, self.node, self.written = court, court.node, dict[str, tuple[int, int]]()
        node = self.node
        node.add(disk(SECOND, "sdb", B, start=0, size_bytes=1 << 24))
        court.managers = managers
        self.parts, self.volumes = court.parts, court.volumes
        monkeypatch.setattr(dmtable, "with_map_identity", lambda _disks, table: table)
        monkeypatch.setattr(GroupReader, "read_group", self._seen)
        monkeypatch.setattr(OldMaps, "_read_table", self._table)

    def activate(self, dev: DevNum, first: int, length: int) -> None:
        """The group has the volume there, and so has its map."""
        self.written[NAMES[dev]] = first, length
        self.node.add(volume(dev, first, length))

    async def open(self, dev: DevNum, **more: object) -> Verdict:
        return (await self.court.judging(entry(dev=dev, **more)))[1]

    async def use(self, dev: DevNum) -> None:
        """One process opens it, and keeps it open."""
        assert (await self.open(dev)).token
        self.node.count(dev, uses=1)
        self.node.tables.uses[dev.to_kernel()] = abi.UseEntry(
            dev=dev.to_kernel(), tgid=GUEST, flags=abi.UseFlag.BY_PROGRAM
        )
        self.node.leases.acquirer.end_permit(entry().number)

    async def load(self, dev: DevNum, first: int, length: int) -> Verdict:
        """Only the request: the map stays as it is."""
        self.court.table = DmTable(f"vg-{NAMES[dev]}", f"LVM-{GROUP}{NAMES[dev] * 32}", dev, linear(first, length))
        return (await self.court.judging(TABLE))[1]

    def leased(self, name: str) -> Extents:
        return self.node.store.records[resource(name), ME.node].extents

    async def _seen(self, _asked: object, _starts: object = None) -> GroupSnapshot:
        volumes = {
            name: Volume(name, name * 32, True, "striped", (Segment(0, length, 0, (("pv", first),)),), frozenset())
            for name, (first, length) in self.written.items()
        }
        by_uuid = {each.uuid: each for each in volumes.values()}
        return GroupSnapshot(
            (VolumeGroupMetadata("vg", GROUP, 1, frozenset({"pv"}), volumes, by_uuid, frozenset()),), {SECOND: "pv"}
        )

    def _table(self, dev: DevNum) -> VolumeTable | None:
        if dev not in NAMES:
            return None
        name, ((_, (place,)),) = NAMES[dev], self.node.there[dev].extents
        return VolumeTable(
            f"vg-{name}", LvmUuid(GROUP, name * 32, ""), tables.mapped_segments(linear(*place)), (SECOND,)
        )
