# SPDX-License-Identifier: GPL-2.0-or-later
"""A table for the map of a volume, and the device that the map will be with it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from enforcer.model.disks.extents import Extents, union
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import VOLUME, child_resource
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.storage.identity import names
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import targets_on_disks
from enforcer.util.replace import replace


@dataclass(frozen=True, slots=True)
class VolumeTable:
    """The part of a map's table that lies directly on disks."""

    map_name: str
    uuid: names.LvmUuid
    stretches: tables.MappedSegments
    disks: tuple[DevNum, ...]
    two_tables: bool = False  # one is loaded beside the live one, and ``stretches`` has both

    @classmethod
    def from_targets(
        cls, name: str, uuid: names.LvmUuid, all_targets: Sequence[DmTarget], disks: tuple[DevNum, ...]
    ) -> VolumeTable:
        """Describe a map by the targets of its loaded table and of its live one."""
        two_tables = sum(target.start == 0 for target in all_targets) > 1
        return cls(name, uuid, tables.mapped_segments(targets_on_disks(all_targets, disks)), disks, two_tables)

    @property
    def name(self) -> str:
        """The name of the map, as GROUP/VOLUME."""
        return "/".join((names.lvm_names(self.map_name) or (self.map_name,))[:2])

    @property
    def group(self) -> str:
        """The group in the map's name."""
        return self.name.partition("/")[0]

    @property
    def volume(self) -> str:
        """The volume in the map's name."""
        return self.name.rpartition("/")[2]


@dataclass(frozen=True, slots=True)
class VolumeLoad:
    """A table that is about to be loaded."""

    table: VolumeTable
    expected: Device
    passive: bool  # it lies on nothing but disks, and writes nothing by itself

    @classmethod
    def from_table(cls, table: DmTable, below: Sequence[Device], paths: Mapping[bytes, DevNum]) -> VolumeLoad:
        """Describe the load of a table.

        ``table`` has the name, the uuid and the number of a map of LVM. ``below`` lists the devices that it names.
        """
        uuid = names.lvm_uuid(table.uuid)
        assert uuid is not None and table.dev is not None
        stretches, part = tables.mapped_segments(table.targets, paths), VOLUME + names.sanitise(uuid.lv)
        extents: dict[ResourceId, Extents] = {}
        for device in below:
            for resource in device.resources:
                if device.start is None:
                    own_extents = dict(device.extents).get(resource, ())
                else:
                    own_extents = tables.extents_on(stretches, device.dev, (device.start, device.size_bytes // 512))
                own = resource if resource.path[-1:] == (part,) else child_resource(resource, part)
                extents[own] = union(extents.get(own, ()), own_extents)
        group, volume, _ = names.lvm_names(table.name) or ("?", table.name, "")
        expected = replace(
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
        return cls(VolumeTable(table.name, uuid, stretches, disks), expected, passive)

    def expected_with_aliases(self, table: DmTable) -> Device:
        """Return the expected device with all names of its map. ``table`` is as for :meth:`from_table`."""
        name = f"dm-{self.expected.dev.minor}"
        aliases = (*self.expected.aliases, name, f"/dev/{name}", *names.map_aliases(table.name, table.uuid))
        return replace(self.expected, aliases=aliases)
