# SPDX-License-Identifier: GPL-2.0-or-later
"""Drop the cached blocks of a LUN that another node may have written to.

Before such a LUN is used, every cached block of it is dropped, and a changed partition table is read again. When
another node releases a LUN, the same is done for local readers: no gate asks them, and they should not see stale blocks
forever.

``leases/grant/disk_checks.py`` decides when a grant needs this.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from enum import Flag, auto
from functools import partial
from typing import Any

from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.usage.counts import UseCounts
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import is_on_volumes, volume_name
from enforcer.storage import caches, dmtable, paths
from enforcer.storage.disk_access import DiskAccess, DiskQuery, WaitPolicy
from enforcer.storage.lvm.tables import is_internal
from enforcer.util.errors import EnforcerError

CACHES_WAIT = WaitPolicy(8.0, step="the cached blocks of {}")


class DeviceLayers(Flag):
    """The devices of a use: those on logical volumes, and all others."""

    DISKS = auto()
    VOLUMES = auto()
    ALL = DISKS | VOLUMES


def layer_of(device: Device) -> DeviceLayers:
    return DeviceLayers.VOLUMES if is_on_volumes(device) else DeviceLayers.DISKS


def upper_first(devices: Iterable[Device]) -> list[Device]:
    """Sort devices so that each comes before those that it lies on."""
    return sorted(devices, key=lambda each: (len(each.below), each.dev), reverse=True)


def drop_queries(disks: DiskAccess, devices: Iterable[Device]) -> list[DiskQuery]:
    """Return the queries that drop the cached blocks of these devices."""
    return [DiskQuery(CACHES_WAIT, each.dev, partial(caches.flush_and_drop, disks, each.dev)) for each in devices]


class CacheInvalidator:
    """Drops cached blocks before the first use.

    A device that is already in use here cannot have been written by another node.
    """

    def __init__(self, devices: Devices, uses: UseCounts, partitions: PartitionTables, disks: DiskAccess) -> None:
        self._devices, self._uses, self._partitions, self._disks = devices, uses, partitions, disks
        self._dropping: dict[str, asyncio.Task[None]] = {}
        self._last_tokens: dict[str, int] = {}  # by LUN, the token of the last grant that we know of

    async def invalidate(
        self,
        lun: str,
        wanted: Collection[ResourceId],
        ours: Container[ResourceId],
        extra_reads: Sequence[DiskQuery],
        starts: Mapping[DevNum, bytes],
        layers: DeviceLayers,
    ) -> tuple[str, list[Any]]:
        """Drop the LUN's cached blocks and check its partition table, before ``wanted`` is used.

        It returns the problem, or "", and the results of ``extra_reads``. ``ours`` is what is live here and not stale;
        no other node can have written the devices that it covers. ``extra_reads`` run after the cached blocks have
        gone, and fill ``starts``. They have no results if the partition table has changed.
        """
        overlapping = (
            self._devices.known[dev].device
            for resource in wanted
            for dev in self._devices.catalogue.overlapping(resource)
        )
        near = {device.dev: device for device in (*overlapping, *self._devices.catalogue.non_volumes_on(lun))}
        cached = [
            device
            for device in upper_first(near.values())
            if layer_of(device) in layers
            and any(r.lun == lun for r in device.resources)
            and not all(most_specific(ours, r) is not None for r in device.resources)
        ]
        drops = drop_queries(self._disks, cached)
        tables = self._partitions.questions(lun, starts) if DeviceLayers.DISKS in layers else []
        answers = await self._disks.ask_batch([*drops, *extra_reads, *tables], in_order=len(drops))
        for device, failed in zip(cached, answers, strict=False):
            if failed is not None and (problem := await self._drop_problem(device, failed)):
                return problem, []
        seen = {
            each.about: table for each, table in zip(tables, answers[len(drops) + len(extra_reads) :], strict=False)
        }
        moved = self._partitions.has_changed(seen)  # then the kernel has read the answers from the wrong place
        problem = await self._partitions.verify(lun, wanted, seen) if DeviceLayers.DISKS in layers else ""
        return problem, [] if moved else answers[len(drops) : len(drops) + len(extra_reads)]

    async def invalidate_after_handover(self, resources: Collection[ResourceId]) -> str:
        """Drop what was cached of these resources while another node could write too.

        It returns the problem, or "".
        """
        overlapping = {
            dev: self._devices.known[dev].device for r in resources for dev in self._devices.catalogue.overlapping(r)
        }
        cached = await asyncio.to_thread(self._possibly_cached, upper_first(overlapping.values()))
        drops = drop_queries(self._disks, cached)
        for device, failed in zip(cached, await self._disks.ask_batch(drops, in_order=len(drops)), strict=False):
            if failed is not None and (problem := await self._drop_problem(device, failed)):
                return problem
        return ""

    async def _drop_problem(self, device: Device, failed: Exception) -> str:
        """Describe a failure to drop the caches of a device, or return "" if it does not matter."""
        if isinstance(failed, FileNotFoundError) or paths.is_down(failed):
            return ""  # it has gone, or nobody can open it; the table must still be read by another path
        if isinstance(failed, TimeoutError):
            return f"{device.name} did not answer in time"
        if not isinstance(failed, (OSError, EnforcerError)):
            raise failed
        if await asyncio.to_thread(self._devices.uses.has_only_carriers, device.dev):
            return ""  # one path that fails is what there are several for
        return f"cached blocks of {device.name} could not be dropped: {failed}"

    def newly_granted_to_others(self, grants: Mapping[str, tuple[str, int]], me: str) -> set[str]:
        """Return the LUNs with a grant to another node since the last call, even if it was released."""
        found = {lun for lun, (node, token) in grants.items() if node != me and self._last_tokens.get(lun) != token}
        self._last_tokens = {lun: token for lun, (_, token) in grants.items()}
        return found

    def invalidate_for_readers(self, luns: Collection[str]) -> None:
        """Drop the caches of these LUNs in the background, so that readers see other nodes' writes."""
        for lun in luns:
            if lun not in self._dropping:
                self._dropping[lun] = asyncio.create_task(self._drop(lun))

    async def _drop(self, lun: str) -> None:
        try:
            for device in await asyncio.to_thread(self._possibly_cached, self._devices.catalogue.on_lun(lun)[::-1]):
                if not self._uses.is_busy(device.dev) and not self._should_skip(device):
                    with contextlib.suppress(OSError, EnforcerError):
                        await asyncio.to_thread(caches.flush_and_drop, self._disks, device.dev)
        finally:
            self._dropping.pop(lun, None)

    def _should_skip(self, device: Device) -> bool:
        """True if a command may be removing the device, and it has no cache that anybody reads."""
        if is_internal(device):
            return True  # the map above it reads past its cache
        return not self._devices.table.is_guarded(device.dev) and self._disks.is_open(device.dev) is False

    def _possibly_cached(self, devices: Sequence[Device]) -> list[Device]:
        """Filter out the volumes that nobody has open.

        They have no cache, and LVM cannot remove one while we have it open.
        """
        cached = []
        for device in devices:
            with contextlib.suppress(OSError):
                if not volume_name(device) or dmtable.open_count(self._disks, device.dev):
                    cached.append(device)
        return cached
