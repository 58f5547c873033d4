# SPDX-License-Identifier: GPL-2.0-or-later
"""What the stages for volumes work with."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from enforcer.model.resource import ResourceId
from enforcer.policy.lun_masks import further_names
from enforcer.storage.lvm.maps import VolumeMaps
from enforcer.storage.write_counts import WriteCounts
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.volumes.double_writes import DoubleWrites
from enforcer.workflow.volumes.groups import Groups, Seen
from enforcer.workflow.volumes.idle_maps import IdleMaps
from enforcer.workflow.volumes.needs import Needs
from enforcer.workflow.volumes.old_maps import OldMaps
from enforcer.workflow.volumes.upkeep import Upkeep
from enforcer.workflow.volumes.wishes import Wishes


class VolumeParts:
    """One of each for a daemon. ``notice(kind, sentence)`` writes to the audit log."""

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        leases: Leases,
        maps: VolumeMaps,
        notice: Callable[[str, str], None],
        on_groups: Callable[[Iterable[Seen]], None] = lambda _: None,
    ) -> None:
        self.devices, self.leases, self.maps = devices, leases, maps
        self.groups = Groups(devices, maps.disks, devices.copies.cover)
        self.wishes = Wishes(client)
        self.upkeep = Upkeep(devices, leases)
        self.old_maps = OldMaps(devices, maps, self.groups, leases.uses, notice, on_groups)
        self.idle_maps = IdleMaps(devices, leases, maps.disks, self.groups, self.old_maps)
        self.needs = Needs(client, devices, self.groups)
        self.double_writes = DoubleWrites(client.me, devices, leases, self.wishes, WriteCounts(maps.disks.root))

    def reserved(self, resource: ResourceId) -> bool:
        """True if the settings want whoever leases this to reserve it at the storage, under any of its names."""
        devices = self.devices.exactly(resource)
        known = {resource, *(r for device in devices for r in (*device.resources, *device.former))}
        names = {r.lun for r in known if not r.path}.union(*map(further_names, devices))
        return any(map(self.maps.reserved, names))
