# SPDX-License-Identifier: GPL-2.0-or-later
"""Nothing that this node remembers of a LUN may be older than the last writer, who may have been another node.

Before a LUN is used that was out of our hands, every cached block of it goes, and a partition table that changed is
read again. When another node lets go the same is done for those who only read: no gate asks them, and they should not
see yesterday's blocks for ever.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Container, Mapping, Sequence
from enum import Flag, auto
from functools import partial
from typing import Any

from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.grips import most_specific
from enforcer.daemon.usage.counts import Uses
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import is_on_volumes, volume_name
from enforcer.storage import caches, dmtable, paths
from enforcer.storage.disk_access import DiskAccess, Patience, Question
from enforcer.storage.lvm.tables import is_internal
from enforcer.util.errors import EnforcerError

CACHES = Patience(8.0, step="the cached blocks of {}")


class Layers(Flag):
    """The devices of a use: those on logical volumes, and all others."""

    DISKS = auto()
    VOLUMES = auto()
    ALL = DISKS | VOLUMES


def layer_of(device: Device) -> Layers:
    return Layers.VOLUMES if is_on_volumes(device) else Layers.DISKS


class Freshness:
    """Drops what is cached of a LUN; what is in use here already was never out of our hands."""

    def __init__(self, devices: Devices, uses: Uses, partitions: PartitionTables, disks: DiskAccess) -> None:
        self._devices, self._uses, self._partitions, self._disks = devices, uses, partitions, disks
        self._dropping: dict[str, asyncio.Task[None]] = {}
        self._known: dict[str, int] = {}  # by LUN, the token of the last grant that we know of

    async def renew(
        self,
        lun: str,
        wanted: Collection[ResourceId],
        ours: Container[ResourceId],
        more: Sequence[Question],
        starts: Mapping[DevNum, bytes],
        layers: Layers,
    ) -> tuple[str, list[Any]]:
        """Before ``wanted`` on the LUN is used. Why that could not be done, or ""; and the answers to ``more``.

        ``ours``: what is live here and not stale; devices that it covers never were out of our hands. ``more`` is asked
        after the cached blocks have gone, and fills ``starts``. It has no answers if the partition table has changed.
        """
        met = (
            self._devices.known[dev].device for resource in wanted for dev in self._devices.catalogue.meeting(resource)
        )
        near = {device.dev: device for device in (*met, *self._devices.catalogue.beside_volumes(lun))}
        cached = [
            device
            for device in sorted(near.values(), key=lambda d: (len(d.below), d.dev), reverse=True)  # upper ones first
            if layer_of(device) in layers
            and any(r.lun == lun for r in device.resources)
            and not all(most_specific(ours, r) is not None for r in device.resources)
        ]
        drops = [Question(CACHES, d.dev, partial(caches.drop_caches, self._disks, d.dev)) for d in cached]
        tables = self._partitions.questions(lun, starts) if Layers.DISKS in layers else []
        answers = await self._disks.ask_in_turn([*drops, *more, *tables], in_order=len(drops))
        for device, failed in zip(cached, answers, strict=False):
            if failed is not None and (trouble := await self._still_cached(device, failed)):
                return trouble, []
        seen = {each.about: table for each, table in zip(tables, answers[len(drops) + len(more) :], strict=False)}
        moved = self._partitions.changed(seen)  # then the kernel has looked for the answers in the wrong place
        trouble = await self._partitions.renew(lun, wanted, seen) if Layers.DISKS in layers else ""
        return trouble, [] if moved else answers[len(drops) : len(drops) + len(more)]

    async def after_handover(self, resources: Collection[ResourceId]) -> str:
        """Drop what was cached of these resources while another node could write too. Returns the trouble, or ""."""
        met = {dev: self._devices.known[dev].device for r in resources for dev in self._devices.catalogue.meeting(r)}
        upper_first = sorted(met.values(), key=lambda d: (len(d.below), d.dev), reverse=True)
        cached = await asyncio.to_thread(self._perhaps_cached, upper_first)
        drops = [Question(CACHES, d.dev, partial(caches.drop_caches, self._disks, d.dev)) for d in cached]
        for device, failed in zip(cached, await self._disks.ask_in_turn(drops, in_order=len(drops)), strict=False):
            if failed is not None and (trouble := await self._still_cached(device, failed)):
                return trouble
        return ""

    async def _still_cached(self, device: Device, failed: Exception) -> str:
        """What is wrong if the caches of a device could not be dropped, or "" if that does not matter."""
        if isinstance(failed, FileNotFoundError) or paths.is_down(failed):
            return ""  # it has gone, or nobody can open it; the table must still be read by another path
        if isinstance(failed, TimeoutError):
            return f"{device.name} did not answer in time"
        if not isinstance(failed, (OSError, EnforcerError)):
            raise failed
        if await asyncio.to_thread(self._devices.uses.carries, device.dev):
            return ""  # one path that fails is what there are several for
        return f"cached blocks of {device.name} could not be dropped: {failed}"

    def had_by_others(self, grants: Mapping[str, tuple[str, int]], me: str) -> set[str]:
        """LUNs on which another node was granted something since this was asked last, held or not any more."""
        found = {lun for lun, (node, token) in grants.items() if node != me and self._known.get(lun) != token}
        self._known = {lun: token for lun, (_, token) in grants.items()}
        return found

    def outdated(self, luns: Collection[str]) -> None:
        """Other nodes have written to these LUNs: soon readers see what."""
        for lun in luns:
            if lun not in self._dropping:
                self._dropping[lun] = asyncio.create_task(self._drop(lun))

    async def _drop(self, lun: str) -> None:
        try:
            for device in await asyncio.to_thread(self._perhaps_cached, self._devices.catalogue.on_lun(lun)[::-1]):
                if not self._uses.busy(device.dev) and not self._is_left_alone(device):
                    with contextlib.suppress(OSError, EnforcerError):
                        await asyncio.to_thread(caches.drop_caches, self._disks, device.dev)
        finally:
            self._dropping.pop(lun, None)

    def _is_left_alone(self, device: Device) -> bool:
        """True if a command may be removing the device, and it has no cache that anybody reads."""
        if is_internal(device):
            return True  # the map above it reads past its cache
        return not self._devices.table.guards(device.dev) and self._disks.is_open(device.dev) is False

    def _perhaps_cached(self, devices: Sequence[Device]) -> list[Device]:
        """Without volumes that nobody has open. They have no cache, and LVM cannot remove one while we have it open."""
        cached = []
        for device in devices:
            with contextlib.suppress(OSError):
                if not volume_name(device) or dmtable.open_count(self._disks, device.dev):
                    cached.append(device)
        return cached
