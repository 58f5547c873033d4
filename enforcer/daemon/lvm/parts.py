# SPDX-License-Identifier: GPL-2.0-or-later
"""The collaborators of the stages for volumes."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.lvm.double_writes import DoubleWrites
from enforcer.daemon.lvm.groups import GroupReader, GroupSnapshot
from enforcer.daemon.lvm.idle_maps import IdleMaps
from enforcer.daemon.lvm.needs import LvmCommandNeeds
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.daemon.lvm.upkeep import VolumeUpkeep
from enforcer.model.disks.resource import ResourceId
from enforcer.policy.lun_masks import reported_wwns
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.usage.write_counts import WriteCounts


class VolumeParts:
    """The daemon's parts for volumes, one of each. ``notice(kind, message)`` writes to the audit log."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        leases: Leases,
        maps: VolumeMaps,
        notice: Callable[[str, str], None],
        on_groups: Callable[[Iterable[GroupSnapshot]], None],
    ) -> None:
        self.devices, self.leases, self.maps = devices, leases, maps
        self.groups = GroupReader(devices.catalogue, maps.disks, devices.copies.are_copies)
        self.wishes = Wishes(client)
        self.upkeep = VolumeUpkeep(devices, leases)
        self.old_maps = OldMaps(devices.catalogue, maps, self.groups, leases.uses, notice, on_groups)
        self.idle_maps = IdleMaps(devices, leases, maps.disks, self.groups, self.old_maps)
        self.needs = LvmCommandNeeds(client, devices.catalogue, self.groups)
        self.double_writes = DoubleWrites(client.me, devices.entries, leases, self.wishes, WriteCounts(maps.disks.root))

    def is_reserved(self, resource: ResourceId) -> bool:
        """True if the settings want whoever leases this to reserve it at the storage, under any of its names."""
        devices = self.devices.catalogue.with_resource(resource)
        known = {resource, *(r for device in devices for r in (*device.resources, *device.former))}
        names = {r.lun for r in known if not r.path}.union(*map(reported_wwns, devices))
        return any(map(self.maps.reserved, names))
