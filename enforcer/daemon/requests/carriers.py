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


class CarrierStatus(Enum):
    """The result of the check whether a table is that of a carrier."""

    NO = "the table is a use of the devices below"
    YES = "the table needs no lease"
    UNDER_LEASE = "the table would let a use write again that has no lease"


class CarrierCheck:
    """Recognises carriers by the uuids that multipath and kpartx give them."""

    def __init__(self, devices: Devices, leases: Leases, disks: DiskAccess) -> None:
        self._devices, self._leases, self._disks = devices, leases, disks

    async def judge(self, table: dmtable.DmTable, mapped: Device | None, below: Sequence[Device]) -> CarrierStatus:
        """Decide whether a table is that of a carrier.

        ``mapped``: the map that gets the table, None before its first one.
        """
        try:
            uuid = table.uuid or await asyncio.to_thread(dmtable.uuid_of, self._disks, table)
        except OSError:
            return CarrierStatus.NO  # no such map: the kernel refuses the load itself
        kinds, part = {target.type for target in table.targets}, names.kpartx_part(uuid)
        if kinds == {"multipath"} and names.is_multipath(uuid):
            return await self._judge_multipath(mapped, below)
        on_map = part is not None and names.is_multipath(part[1]) and all(map(_is_map, below))
        return CarrierStatus.YES if kinds == {"linear"} and on_map else CarrierStatus.NO

    async def _judge_multipath(self, mapped: Device | None, paths: Sequence[Device]) -> CarrierStatus:
        """Check that all paths lead to one LUN, and to that of the map.

        Open files must not end up on another LUN.
        """
        if mapped is not None and mapped.resources != paths[0].resources:
            (mapped,) = await self._devices.scanner.scan_for_use([mapped.dev])  # a rescan renames without an event
        if len({path.resources for path in paths}) > 1:
            paths = await self._devices.scanner.scan_for_use([path.dev for path in paths])
        resources = paths[0].resources
        if not resources or any(path.resources != resources for path in paths):
            return CarrierStatus.NO
        if mapped is None:
            return CarrierStatus.YES
        if mapped.resources not in ((), resources):
            return CarrierStatus.NO
        used = [device for device in (mapped, *self._devices.catalogue.above(mapped.dev)) if self._needs_lease(device)]
        if mapped.resources:  # the same LUN, so a reader needs no lease: it stays read-only under any table
            used = [each for each in used if each.dev not in self._leases.readers]
            leased = all(self._leases.is_covered(each) or self._devices.table.metadata_leases(each) for each in used)
        else:
            leased = all(self._has_inherited_lease(resources[0], each) for each in used)
        return CarrierStatus.YES if leased else CarrierStatus.UNDER_LEASE

    def _has_inherited_lease(self, lun: ResourceId, device: Device) -> bool:
        """Return True if the previous daemon left the lease of the LUN, or of the device's partition."""
        uuids = (self._disks.root / f"sys/dev/block/{dev}/dm/uuid" for dev in (device.dev, *device.below))
        pieces = filter(None, (names.kpartx_part(sysfs.read_text(uuid) or "") for uuid in uuids))
        parts = [ResourceId(lun.lun, (f"p{number}",)) for number, of in pieces if names.is_multipath(of)]
        return any(map(self._leases.is_inherited, (lun, *parts)))

    def _needs_lease(self, device: Device) -> bool:
        known = self._devices.known.get(device.dev)
        in_use = self._leases.uses.seems_used(device.dev) or bool(device.in_use)
        return in_use and (known is None or known.guarding.guarded)


def _is_map(device: Device) -> bool:
    """Return True for a multipath map, even one that has lost all paths. A path is a carrier too."""
    return device.carrier and device.name.startswith("dm-")
