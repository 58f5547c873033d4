# SPDX-License-Identifier: GPL-2.0-or-later
"""Drops the cached blocks of LUNs that are about to become private, and has a changed partition table read again.

Another node may have written while a reader kept the cache here, and no grant will come to drop it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from functools import partial

from enforcer.daemon.checks.caches import CACHES_WAIT
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import caches
from enforcer.storage.disk_access import DiskAccess, DiskQuery
from enforcer.storage.paths import is_down

log = logging.getLogger(__name__)
_ROUND_WAIT_S = 1.0  # then the round goes on beside the drop


class ClaimDrops:
    """The drops for one kind of claim. All methods run on the daemon's loop."""

    def __init__(self, devices: Devices, partitions: PartitionTables, disks: DiskAccess) -> None:
        self._devices, self._partitions, self._disks = devices, partitions, disks
        self._drops: dict[str, asyncio.Task[str]] = {}  # each returns its problem, or ""
        self._failures: dict[str, str] = {}  # of the drop before the one that runs

    async def run(self, opening: Mapping[str, Collection[DevNum]]) -> None:
        """Begin the drops for these LUNs and their devices, repeat failed ones, and wait a moment for them.

        The drops of all other LUNs count no longer.
        """
        for lun in self._drops.keys() - opening.keys():
            self.forget(lun)
        begun = []
        for lun, numbers in opening.items():
            last = self._drops.get(lun)
            if last and last.done() and last.result():
                if self._failures.get(lun) != last.result():
                    log.warning("%s stays closed: %s", lun, last.result())
                self._failures[lun], last = last.result(), None
            if last is None:
                self._drops[lun] = asyncio.create_task(self._drop(lun, numbers))
                begun.append(self._drops[lun])
        if begun:
            await asyncio.wait(begun, timeout=_ROUND_WAIT_S)

    def forget(self, lun: str) -> None:
        """Let the drop of a LUN count no longer, because another node may write again."""
        self._drops.pop(lun, None)
        self._failures.pop(lun, None)

    def problem(self, lun: str) -> str:
        """Return why a LUN must wait for its drop, or "" if that has succeeded or was not asked for."""
        if (drop := self._drops.get(lun)) is None:
            return ""
        return drop.result() if drop.done() else self._failures.get(lun, "its cached blocks are not dropped yet")

    async def _drop(self, lun: str, numbers: Collection[DevNum]) -> str:
        try:
            return await self._drop_stack(lun, [x.device for x in map(self._devices.known.get, numbers) if x])
        except Exception as error:  # it would fail each later round, for all disks
            log.exception("%s: the drop of its cached blocks has failed", lun)
            return f"its cached blocks could not be dropped: {error!r}"

    async def _drop_stack(self, lun: str, stack: Collection[Device]) -> str:
        cached = sorted(filter(self._needs_drop, stack), key=lambda x: (len(x.below), x.dev), reverse=True)
        drops = [DiskQuery(CACHES_WAIT, x.dev, partial(caches.flush_and_drop, self._disks, x.dev)) for x in cached]
        answers = [*zip(cached, await self._disks.ask_batch(drops), strict=True)]
        has_live_path = any(not (device.below or error) for device, error in answers)
        for device, error in answers:
            if error and not self._is_harmless(error, device, has_live_path=has_live_path):
                return f"cached blocks of {device.name} could not be dropped: {str(error) or 'no answer in time'}"
        if problem := await self._partitions.reread_changed(lun):
            log.warning("%s becomes private, but %s", lun, problem)  # a refusal would also hit its sound parts
        return ""

    def _is_harmless(self, error: Exception, device: Device, *, has_live_path: bool) -> bool:
        """Return True if a drop has failed on a closed device, on a member of a stack, or on a dead spare path.

        The last close frees a cache, and a map or an array reads past that of its members.
        """
        is_member = any(each.name.startswith(("dm-", "md")) for each in self._devices.catalogue.above(device.dev))
        is_spare = has_live_path and not device.below
        is_dead = isinstance(error, FileNotFoundError) or is_down(error)
        return is_member or (is_spare and is_dead) or self._disks.is_open(device.dev) is False

    def _needs_drop(self, device: Device) -> bool:
        """Return False for a device in use under a lease, which no other node has written, and for a closed map.

        A drop would sync the filesystem of the first, and keep the second from being removed.
        """
        is_closed_map = device.name.startswith("dm-") and self._disks.is_open(device.dev) is False
        is_ours = self._devices.table.covering_leases(device) and self._devices.uses.in_use(device.dev)
        return not (is_closed_map or is_ours)


def describe_drop_problem(disk: str, problem: str) -> tuple[str, str]:
    """Return the reason and the remedy of the refusal."""
    return f"another node may have written to {disk}, and {problem}", "close what reads it, and try again"
