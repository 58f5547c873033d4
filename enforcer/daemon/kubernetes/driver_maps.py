# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for a map that a driver puts on a block volume which nodes share, as Longhorn v2 does.

The table comes before the kubelet's bind, so nothing shows yet which claim it is for. While a pod of this node waits
for such a volume, every passive map loads without a lease. That permits no write: an open of the map is shared only
with the kubelet's bind, and a mount is exclusive.

LUKS cannot be shared so. Before its table, cryptsetup opens the disk for writing (device_info in lib/utils_device.c),
and only its name could tell that open from any other.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.intent import Source, Verdict
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.kubelet_mounts import kubelet_mounts
from enforcer.stores.kubernetes.workloads.pods import FIND_S, PodLookup
from enforcer.util.errors import StoreUnavailable


class DriverMapStage:
    """Lets passive maps load. Any other table goes on to the exclusive lease."""

    def __init__(
        self, pods: PodLookup, maps: PassiveMaps, devices: Catalogue, leases: Leases, disks: DiskAccess
    ) -> None:
        self._pods = pods
        self._maps = maps
        self._devices = devices
        self._leases = leases
        self._disks = disks

    async def load(self, request: Request) -> Verdict | None:
        """Permit the table of a passive map as a carrier, if a shared block volume may need it."""
        found = request.resolved
        table = found.named_table
        if table is None or table.dev is None or found.device is None or found.others:
            return GO_ON
        if not self._maps.would_be_passive(table, found.device.dev) or not await self._is_wanted(request, found.device):
            return GO_ON
        if self._disks.exists(table.dev) and not self._is_safe_reload(table.dev, found.device):
            return GO_ON
        return replace(request.permit(Source.POLICY, "the map needs no lease until it is used"), carrier=True)

    async def _is_wanted(self, request: Request, disk: Device) -> bool:
        """Return True if the disk is bound for a shared claim, or a pod here waits for such a volume."""
        if request.workload is not None and request.workload.block:
            return request.workload.shares_block
        try:
            mounts = await asyncio.to_thread(kubelet_mounts, self._disks.root)
            # Under a lease, the table needs no API server. Its map may be suspended meanwhile.
            async with asyncio.timeout(FIND_S if self._leases.is_covered(disk) else None):
                return await self._pods.has_unbound_shared_block(mount.path for mount in mounts if mount.raw)
        except (OSError, StoreUnavailable):
            return False

    def _is_safe_reload(self, dev: DevNum, disk: Device) -> bool:
        """Return True if a table on this disk leads no open file of the map to a disk without its lease."""
        known = self._devices.known.get(dev)
        if known is None or not known.guarding.guarded or known.device.resources != disk.resources:
            return False
        stack = (known.device, *self._devices.above(dev))
        used = (each for each in stack if each.in_use or self._leases.uses.seems_used(each.dev))
        return all(map(self._leases.is_covered, used))
