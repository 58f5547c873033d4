# SPDX-License-Identifier: GPL-2.0-or-later
"""What the stages for volumes work with."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.lvm.double_writes import DoubleWrites
from enforcer.daemon.lvm.groups import Groups, Seen
from enforcer.daemon.lvm.idle_maps import IdleMaps
from enforcer.daemon.lvm.needs import Needs
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.daemon.lvm.upkeep import Upkeep
from enforcer.model.disks.resource import ResourceId
from enforcer.policy.lun_masks import further_names
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.usage.write_counts import WriteCounts


class VolumeParts:
    """One of each for a daemon. ``notice(kind, sentence)`` writes to the audit log."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        leases: Leases,
        maps: VolumeMaps,
        notice: Callable[[str, str], None],
        on_groups: Callable[[Iterable[Seen]], None],
    ) -> None:
        self.devices, self.leases, self.maps = devices, leases, maps
        self.groups = Groups(devices.catalogue, maps.disks, devices.copies.cover)
        self.wishes = Wishes(client)
        self.upkeep = Upkeep(devices, leases)
        self.old_maps = OldMaps(devices.catalogue, maps, self.groups, leases.uses, notice, on_groups)
        self.idle_maps = IdleMaps(devices, leases, maps.disks, self.groups, self.old_maps)
        self.needs = Needs(client, devices.catalogue, self.groups)
        self.double_writes = DoubleWrites(client.me, devices.entries, leases, self.wishes, WriteCounts(maps.disks.root))

    def reserved(self, resource: ResourceId) -> bool:
        """True if the settings want whoever leases this to reserve it at the storage, under any of its names."""
        devices = self.devices.catalogue.exactly(resource)
        known = {resource, *(r for device in devices for r in (*device.resources, *device.former))}
        names = {r.lun for r in known if not r.path}.union(*map(further_names, devices))
        return any(map(self.maps.reserved, names))
