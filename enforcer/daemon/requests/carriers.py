# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides whether a table is that of a carrier: a multipath map, or a partition that kpartx puts on one.

A carrier keeps the devices below it open, on every node, and writes nothing by itself. Whatever uses it is judged by
the carrier's own device number.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import Enum

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.storage import dmtable, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import names


class Carries(Enum):
    """The answer."""

    NO = "the table is a use of the devices below"
    YES = "the table needs no lease"
    UNDER_LEASE = "the table would let a use write again that has no lease"


class Carriers:
    """Knows them by the uuids of their makers."""

    def __init__(self, devices: Devices, leases: Leases, disks: DiskAccess) -> None:
        self._devices, self._leases, self._disks = devices, leases, disks

    async def judge(self, table: dmtable.DmTable, mapped: Device | None, below: Sequence[Device]) -> Carries:
        """``mapped``: the map that gets the table, None before its first one."""
        try:
            uuid = table.uuid or await asyncio.to_thread(dmtable.uuid_of, self._disks, table)
        except OSError:
            return Carries.NO  # no such map: the kernel refuses the load itself
        kinds, part = {target.type for target in table.targets}, names.kpartx_part(uuid)
        if kinds == {"multipath"} and names.is_multipath(uuid):
            return await self._takes_paths(mapped, below)
        on_map = part is not None and names.is_multipath(part[1]) and all(map(_is_map, below))
        return Carries.YES if kinds == {"linear"} and on_map else Carries.NO

    async def _takes_paths(self, mapped: Device | None, paths: Sequence[Device]) -> Carries:
        """All paths must lead to one LUN, and to that of the map: open files must not come to lie elsewhere."""
        if mapped is not None and mapped.resources != paths[0].resources:
            (mapped,) = await self._devices.scanner.find([mapped.dev])  # a rescan renames without an event
        if len({path.resources for path in paths}) > 1:
            paths = await self._devices.scanner.find([path.dev for path in paths])
        resources = paths[0].resources
        if not resources or any(path.resources != resources for path in paths):
            return Carries.NO
        if mapped is None:
            return Carries.YES
        if mapped.resources not in ((), resources):
            return Carries.NO
        used = [device for device in (mapped, *self._devices.catalogue.above(mapped.dev)) if self._needs_lease(device)]
        if mapped.resources:  # the same LUN, so a reader needs no lease: it stays read-only under any table
            used = [each for each in used if each.dev not in self._leases.readers]
            leased = all(self._leases.covered(each) or self._devices.table.of_metadata(each) for each in used)
        else:
            leased = all(self._inherited(resources[0], each) for each in used)
        return Carries.YES if leased else Carries.UNDER_LEASE

    def _inherited(self, lun: ResourceId, device: Device) -> bool:
        """Tell whether the daemon before has left the lease of the LUN, or of the partition that the device lies on."""
        uuids = (self._disks.root / f"sys/dev/block/{dev}/dm/uuid" for dev in (device.dev, *device.below))
        pieces = filter(None, (names.kpartx_part(sysfs.read_text(uuid) or "") for uuid in uuids))
        parts = [ResourceId(lun.lun, (f"p{number}",)) for number, of in pieces if names.is_multipath(of)]
        return any(map(self._leases.inherited, (lun, *parts)))

    def _needs_lease(self, device: Device) -> bool:
        known = self._devices.known.get(device.dev)
        in_use = self._leases.uses.seems_used(device.dev) or bool(device.in_use)
        return in_use and (known is None or known.guarding.guarded)


def _is_map(device: Device) -> bool:
    """A path is a carrier too. A map may have lost all of its paths."""
    return device.carrier and device.name.startswith("dm-")
