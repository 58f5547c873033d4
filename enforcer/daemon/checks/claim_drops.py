# SPDX-License-Identifier: GPL-2.0-or-later
"""Drops the cached blocks of LUNs that are about to become private, and brings their partitions up to date.

Another node may have written while a reader kept the cache here, and no grant will come to drop it. A LUN does not
become private before that has succeeded. One that can be leased is used under leases meanwhile, because a grant checks
only the devices that its caller wants.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Container, Mapping
from typing import NamedTuple

from enforcer.daemon.checks.caches import drop_queries, upper_first
from enforcer.daemon.checks.partitions import PartitionTables
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.disk_access import DiskAccess

log = logging.getLogger(__name__)
_ROUND_WAIT_S = 1.0  # then the round goes on beside the drop
_MAX_RETRY_S = 10.0  # a failed drop is repeated less and less often, but within the time that a caller waits
_MAX_RUNNING = 128  # more than a node has disks to compare, which cannot be leased while they wait


class _Outcome(NamedTuple):
    """The result of one attempt."""

    problem: str = ""
    dropped: frozenset[DevNum] = frozenset()  # the next attempt leaves these out
    was_shared: bool = False


_NOT_YET = _Outcome("its cached blocks are not dropped yet")


class ClaimDrops:
    """The drops for one kind of claim. All methods run on the daemon's loop."""

    def __init__(self, devices: Devices, partitions: PartitionTables, disks: DiskAccess) -> None:
        self._devices, self._partitions, self._disks = devices, partitions, disks
        self._drops: dict[str, asyncio.Task[_Outcome]] = {}
        self._failures: dict[str, _Outcome] = {}  # of the attempt before the one that runs
        self._retries: dict[str, tuple[float, float]] = {}  # when the first attempt began, and when the next one may
        self._slots = asyncio.Semaphore(_MAX_RUNNING)

    async def run(self, opening: Mapping[str, Collection[DevNum]], shared: Container[str]) -> None:
        """Begin the drops for these LUNs and their devices, repeat failed ones, and wait a moment for them.

        Another node is known to have had the LUNs in ``shared``. The drops of all other LUNs count no longer.
        """
        for lun in self._drops.keys() - opening.keys():
            self.forget(lun)
        begun, now_s = list[asyncio.Task[_Outcome]](), time.monotonic()
        for lun, numbers in opening.items():
            last = self._drops.get(lun)
            if last and last.done() and last.result().problem:
                if self._failures.get(lun, _NOT_YET).problem != last.result().problem:
                    log.warning("%s is not private yet: %s", lun, last.result().problem)
                self._failures[lun], last = last.result(), None
            since_s, due_s = self._retries.get(lun, (now_s, now_s))
            if last is None and now_s >= due_s:
                self._retries[lun] = since_s, now_s + min(_MAX_RETRY_S, (now_s - since_s) / 2)
                before = self._failures.get(lun, _Outcome(was_shared=lun in shared))
                self._drops[lun] = asyncio.create_task(self._drop(lun, numbers, before))
                begun += [] if before.problem else [self._drops[lun]]  # a lasting failure must not slow each round
        if begun:
            await asyncio.wait(begun, timeout=_ROUND_WAIT_S)

    def forget(self, lun: str) -> None:
        """Let the drop of a LUN count no longer, because another node may write again."""
        self._drops.pop(lun, None)
        self._failures.pop(lun, None)
        self._retries.pop(lun, None)

    def problem(self, lun: str) -> str:
        """Return why a LUN must wait for its drop, or "" if that has succeeded or was not asked for."""
        return self._outcome(lun).problem if lun in self._drops else ""

    def unfinished_shared(self) -> set[str]:
        """Name the waiting LUNs that another node has had. A changed partition table shows that only once."""
        return {lun for lun in self._drops if self._outcome(lun).was_shared and self.problem(lun)}

    def _outcome(self, lun: str) -> _Outcome:
        return self._drops[lun].result() if self._drops[lun].done() else self._failures.get(lun, _NOT_YET)

    async def _drop(self, lun: str, numbers: Collection[DevNum], before: _Outcome) -> _Outcome:
        try:
            async with self._slots:
                known = (self._devices.known.get(dev) for dev in numbers if dev not in before.dropped)
                failures = await self._drop_stack([each.device for each in known if each])
                dropped = frozenset(numbers).difference(failures)
                if failures:
                    return _Outcome(next(iter(failures.values())), dropped, before.was_shared)
                name = self._devices.content_names.get(lun, lun)
                problem = await self._partitions.update(name, was_shared=before.was_shared)
                return _Outcome(problem, dropped, was_shared=True)  # a problem shows that it was
        except Exception as error:  # it would fail each later round, for all disks
            log.exception("%s: the drop of its cached blocks has failed", lun)
            return before._replace(problem=f"its cached blocks could not be dropped: {error!r}")

    async def _drop_stack(self, stack: Collection[Device]) -> dict[DevNum, str]:
        """Drop the cached blocks of these devices, and return the failures that matter."""
        cached = upper_first(filter(self._needs_drop, stack))
        answers = await self._disks.ask_batch(drop_queries(self._disks, cached))
        return {
            device.dev: f"cached blocks of {device.name} could not be dropped: {str(error) or 'no answer in time'}"
            for device, error in zip(cached, answers, strict=True)
            if error and not self._is_harmless(device)
        }

    def _is_harmless(self, device: Device) -> bool:
        """Return True if a drop may fail on a device, because it is closed or a member of a stack.

        The last close frees a cache, and a map or an array reads past that of its members.
        """
        is_member = any(each.name.startswith(("dm-", "md")) for each in self._devices.catalogue.above(device.dev))
        return is_member or self._disks.is_open(device.dev) is False

    def _needs_drop(self, device: Device) -> bool:
        """Return False for a device in use under a lease, which no other node has written, and for a closed map.

        A drop would sync the filesystem of the first, and keep the second from being removed.
        """
        is_closed_map = device.name.startswith("dm-") and self._disks.is_open(device.dev) is False
        is_ours = self._devices.table.covering_leases(device) and self._devices.uses.in_use(device.dev)
        return not (is_closed_map or is_ours)
