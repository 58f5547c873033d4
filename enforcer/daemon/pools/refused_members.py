# SPDX-License-Identifier: GPL-2.0-or-later
"""The members that were refused to a command.

The command treats them as missing, even if their leases are free a moment later.

So that command must get no other member of the pool, until it has asked again for those and got them.

A *retired* disk is the exception: no rule names it, so every try is refused. It blocks no member with a newer label.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.pools.readings import PoolReader
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.request_clock import wait_s

_MAX_COMMANDS = 1024  # commands; the oldest are forgotten
_MAX_PARALLEL_READS = 64  # labels that one request reads
_LABELS_S = 2.0  # they get half of this or of the caller's time
_UNKNOWN_REFUSAL = Verdict(
    Effect.REFUSE, 0, Source.FAIL_MODE, "it may be the disk that was refused without this daemon", remedy="try again"
)
_Thread = tuple[int, int]  # its id, and its start


@dataclass(slots=True)
class _Refusals:
    """The refusals of one command."""

    by_pool: dict[Pool, dict[tuple[ResourceId, ...], Verdict]] = field(default_factory=dict)
    unread: dict[DevNum, Verdict] = field(default_factory=dict)  # no pool is known for these
    retired: dict[tuple[ResourceId, ...], DevNum] = field(default_factory=dict)  # also those refused for their sake

    def add(self, pools: Iterable[Pool], device: Device, refusal: Verdict) -> None:
        for pool in pools:
            self.by_pool.setdefault(pool, {})[device.resources] = refusal


class RefusedMembers:
    """Record of refused members, by command. All methods run on the daemon's loop."""

    def __init__(self, devices: Catalogue, readings: PoolReader) -> None:
        self._devices = devices
        self._readings = readings
        self._commands: dict[_Thread, _Refusals] = {}

    def record_refusal(self, thread: _Thread, dev: DevNum, pools: Collection[Pool], refusal: Verdict) -> None:
        """Note a refusal. It has no pools if it came before the label."""
        known = self._devices.known.get(dev)
        if pools and known is not None:
            self._refusals_of(thread).add(pools, known.device, refusal)
        else:
            self._refusals_of(thread).unread[dev] = refusal

    def record_excluded(self, thread: _Thread, dev: DevNum) -> None:
        """Note that a rule keeps a disk out. The administrator wants its pool to run without it."""
        self._refusals_of(thread).unread.pop(dev, None)

    def record_retired(self, thread: _Thread, device: Device) -> None:
        """Note that a disk was refused because no rule names it."""
        self._refusals_of(thread).retired[device.resources] = device.dev

    def record_earlier_refusal(self, thread: _Thread) -> None:
        """Record the kernel's report of an earlier refusal.

        If this daemon knows of none, it may have been for any disk.
        """
        if thread not in self._commands:
            self._refusals_of(thread).unread = dict.fromkeys(
                filter(self._readings.is_guarded, self._devices.known), _UNKNOWN_REFUSAL
            )

    def record_permit(self, thread: _Thread, pools: Iterable[Pool], device: Device) -> None:
        """Forget the refusals of a disk, by whichever path they came."""
        if (command := self._commands.get(thread)) is None:
            return
        command.retired.pop(device.resources, None)
        for pool in pools:
            command.by_pool.get(pool, {}).pop(device.resources, None)
        for dev in (dev for resource in device.resources for dev in self._devices.overlapping(resource)):
            if self._devices.known[dev].device.resources == device.resources:
                command.unread.pop(dev, None)

    async def find_pools(self, thread: _Thread, driver: PoolKind) -> None:
        """Read the labels that the refusals lack, once. A disk that does not answer is dead, and blocks nothing."""
        command = self._commands.get(thread)
        if command is None or not command.unread:
            return
        semaphore = asyncio.Semaphore(_MAX_PARALLEL_READS)

        async def read(device: Device, refusal: Verdict) -> None:
            with contextlib.suppress(OSError):
                async with semaphore:
                    pools = self._readings.pools_to_lease(
                        device.dev, (await self._readings.read_label(device.dev, driver)).pools
                    )
                command.add(pools, device, replace(refusal, reason=f"{device.name}: {refusal.reason}"))

        guarded = filter(self._readings.is_guarded, command.unread)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s(_LABELS_S) / 2):
                await all_answers(read(self._devices.known[dev].device, command.unread[dev]) for dev in guarded)
        command.unread.clear()

    def find_refusal(self, thread: _Thread, pool: Pool, device: Device, *, for_driver: bool) -> Verdict | None:
        """Find a refusal that may keep a command from this member. It may open a refused one again."""
        refused = self._commands[thread].by_pool.get(pool, {}) if thread in self._commands else {}
        if device.resources in refused and not for_driver:
            return None
        return next((refusal for resources, refusal in refused.items() if resources != device.resources), None)

    async def find_blocking_refusal(
        self, thread: _Thread, pool: Pool, device: Device, *, for_driver: bool
    ) -> Verdict | None:
        """Do as :meth:`find_refusal` does, but ignore the retired disks that are older than this member."""
        if self.find_refusal(thread, pool, device, for_driver=for_driver) is None:
            return None
        command = self._refusals_of(thread)
        others = {each: refusal for each, refusal in command.by_pool[pool].items() if each != device.resources}
        for resources in (each for each in others if each not in command.retired):
            return others[resources]
        for dev, refusal in [(command.retired[each], refusal) for each, refusal in others.items()]:
            if not await self._readings.is_older(dev, device.dev, pool):
                self.record_retired(thread, device)  # it may be outdated too, and must not block the good member then
                return refusal
        return None

    def _refusals_of(self, thread: _Thread) -> _Refusals:
        command = self._commands.setdefault(thread, _Refusals())
        if len(self._commands) > _MAX_COMMANDS:
            del self._commands[next(iter(self._commands))]
        return command
