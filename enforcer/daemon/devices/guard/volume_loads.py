# SPDX-License-Identifier: GPL-2.0-or-later
"""A table for the map of a volume, and the device that the map will be with it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from enforcer.model.disks.extents import Extents, union
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import VOLUME, inside
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.storage.identity import names
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import on_disks
from enforcer.util.replace import replace


@dataclass(frozen=True, slots=True)
class VolumeTable:
    """What a table puts right on disks."""

    map_name: str
    uuid: names.LvmUuid
    stretches: tables.Stretches
    disks: tuple[DevNum, ...]
    two_tables: bool = False  # one is loaded beside the live one, and ``stretches`` has both

    @classmethod
    def of(cls, name: str, uuid: names.LvmUuid, both: Sequence[DmTarget], disks: tuple[DevNum, ...]) -> VolumeTable:
        """Describe a map by the targets of its loaded table and of its live one."""
        two_tables = sum(target.start == 0 for target in both) > 1
        return cls(name, uuid, tables.stretches(on_disks(both, disks)), disks, two_tables)

    @property
    def name(self) -> str:
        """GROUP/VOLUME, as the map is called."""
        return "/".join((names.lvm_names(self.map_name) or (self.map_name,))[:2])

    @property
    def group(self) -> str:
        """The same without the volume."""
        return self.name.partition("/")[0]

    @property
    def volume(self) -> str:
        """The same without the group."""
        return self.name.rpartition("/")[2]


@dataclass(frozen=True, slots=True)
class Load:
    """A table that is about to be loaded."""

    table: VolumeTable
    coming: Device
    passive: bool  # it lies on nothing but disks, and writes nothing by itself

    @classmethod
    def of(cls, table: DmTable, below: Sequence[Device], paths: Mapping[bytes, DevNum]) -> Load:
        """``table`` has the name, the uuid and the number of a map of LVM. ``below``: what it names."""
        uuid = names.lvm_uuid(table.uuid)
        assert uuid is not None and table.dev is not None
        stretches, part = tables.stretches(table.targets, paths), VOLUME + names.sanitise(uuid.lv)
        extents: dict[ResourceId, Extents] = {}
        for device in below:
            for resource in device.resources:
                if device.start is None:
                    there = dict(device.extents).get(resource, ())
                else:
                    there = tables.extents_on(stretches, device.dev, (device.start, device.size_bytes // 512))
                own = resource if resource.path[-1:] == (part,) else inside(resource, part)
                extents[own] = union(extents.get(own, ()), there)
        group, volume, _ = names.lvm_names(table.name) or ("?", table.name, "")
        coming = replace(
            below[0],
            dev=table.dev,
            name=table.name,
            resources=tuple(sorted(extents)),
            aliases=(*map(str, sorted(extents)), f"vg:{group}", f"lv:{group}/{volume}"),
            system="",  # the other volumes on a disk of the system need leases
            start=None,
            transports=frozenset().union(*(device.all_transports for device in below)),
            extents=tuple(sorted(extents.items())),
        )
        disks = tuple(device.dev for device in below if device.start is not None)
        passive = len(disks) == len(below) and not tables.writes_by_itself(table.targets)
        return cls(VolumeTable(table.name, uuid, stretches, disks), coming, passive)

    def as_rules_see_it(self, table: DmTable) -> Device:
        """The coming device with all names of its map. ``table`` is as for :meth:`of`."""
        name = f"dm-{self.coming.dev.minor}"
        aliases = (*self.coming.aliases, name, f"/dev/{name}", *names.of_map(table.name, table.uuid))
        return replace(self.coming, aliases=aliases)
