# SPDX-License-Identifier: GPL-2.0-or-later
"""Clears the read-only flag that a reader has left on write-protected storage, such as a replica.

Otherwise the device would stay read-only when the array makes it writable. On any other storage, the flag may be the
administrator's, and stays. Each flag that is to be cleared has a file in the run directory, which outlasts the daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.readers import FLAG_WAIT, Readers
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.linux.files import atomic_file, reserve
from enforcer.model.disks.resource import DevNum
from enforcer.model.request_clock import own_timeouts
from enforcer.storage import read_only, sysfs
from enforcer.storage.commands.transient_errors import is_transient, retry_until_ready
from enforcer.storage.commands.write_protection import is_protected
from enforcer.storage.disk_access import DiskAccess, WaitPolicy

log = logging.getLogger(__name__)
_PROTECTION_WAIT = WaitPolicy(2.0, step="the write protection of {}")
_EVERY_S = 5.0
_END_EVENTS = frozenset({EventKind.USE_END, EventKind.SB_GONE, EventKind.MOUNT_DONE})


class ReplicaFlags:
    """Tracks and clears readers' flags on write-protected storage.

    All methods run on the daemon's loop. None raises an error of a disk or a file.
    """

    def __init__(self, devices: Devices, uses: UseCounts, readers: Readers, disks: DiskAccess, run_dir: Path) -> None:
        self._devices = devices
        self._uses = uses
        self._readers = readers
        self._disks = disks
        self._directory = run_dir / "replicas"
        self._recorded: dict[DevNum, str] = {}  # -> its generation, because another device may get its number
        self._locks: dict[DevNum, asyncio.Lock] = {}
        self._wake = asyncio.Event()
        for file in self._directory.glob("[0-9]*"):
            with contextlib.suppress(OSError, ValueError):
                self._recorded[DevNum.parse(file.name)] = file.read_text()

    async def record_protected(self, members: Iterable[DevNum]) -> None:
        """Record which devices are write-protected, before a reader's flags are set.

        If the storage does not answer, the mount continues and the flag stays.
        """
        for dev in members:
            known = self._devices.known.get(dev)
            if known is None or known.guarding.audit:
                continue
            try:
                disk = read_only.whole_disk(self._disks.root, dev) or dev
                generation = self._generation(disk)
                if self._recorded.get(disk) != generation and await self._is_protected(disk):
                    reserve.make_folder(self._directory)
                    atomic_file.write(self._directory / str(disk), generation)
                    self._recorded[disk] = generation
                    self._wake.set()
            except (OSError, sysfs.Unreadable) as error:
                log.info("%s will keep its read-only flag: %s", known.device.name, error)

    def forget(self, dev: DevNum) -> None:
        """Leave the flag of this device to the administrator from now on."""
        if self._recorded.pop(dev, None) is not None:
            self._locks.pop(dev, None)
            with contextlib.suppress(OSError):
                (self._directory / str(dev)).unlink()

    async def clear_for(self, members: Iterable[DevNum]) -> None:
        """Clear the flags that ended readers have left on these devices.

        So a new use does not depend on :meth:`run`.
        """
        for dev in members if self._recorded else ():
            with contextlib.suppress(OSError):
                await self._clear(read_only.whole_disk(self._disks.root, dev) or dev)

    def on_event(self, event: KernelEvent) -> None:
        """Schedule a check for ended readers."""
        if self._recorded and event.kind in _END_EVENTS:
            self._wake.set()

    async def run(self) -> None:
        """Clear flags periodically, forever.

        A reader may end without an event, and a disk may be away at that moment.
        """
        while True:
            self._wake.clear()
            try:
                for dev in list(self._recorded):
                    await self._clear(dev)
            except Exception:
                log.exception("clearing the read-only flags of ended readers failed; retrying")
            await (wait_until(next_tick(_EVERY_S), self._wake) if self._recorded else self._wake.wait())

    async def _is_protected(self, dev: DevNum) -> bool:
        """Return True if the lowest read-only disks report write protection.

        One of them must answer, and none may contradict it.
        """
        known, root = self._devices.known, self._disks.root
        if dev not in known or not read_only.is_read_only(root, dev):
            return False  # only a partition has the flag, and no driver sets that
        stack = (each for each in (dev, *known[dev].device.below) if each in known and not known[each].device.below)
        disks = [each for each in stack if read_only.is_read_only(root, each)]
        return await retry_until_ready(partial(self._query_protection, disks), _PROTECTION_WAIT.within_s)

    async def _query_protection(self, disks: Iterable[DevNum]) -> bool:
        """Query the write protection of these disks, each with its own timeout.

        It raises OSError if none has answered and one may do so soon.
        """
        asks = (self._disks.ask(_PROTECTION_WAIT, each, partial(is_protected, self._disks, each)) for each in disks)
        results = await asyncio.gather(*asks, return_exceptions=True)
        answers = {each for each in results if isinstance(each, bool)}
        for each in results:
            if isinstance(each, BaseException) and is_transient(each) and not answers:
                raise each
        return answers == {True}

    async def _clear(self, dev: DevNum) -> None:
        """Clear the flag if it is recorded and not needed.

        A concurrent caller waits, and then sees the result.
        """
        if dev not in self._recorded:
            return
        async with self._locks.setdefault(dev, asyncio.Lock()):
            try:
                if self._recorded.get(dev) == self._generation(dev) and read_only.is_read_only(self._disks.root, dev):
                    if self._is_needed(dev):
                        return
                    with own_timeouts():  # a request goes on as for any read-only device
                        clear = partial(read_only.set_read_only, self._disks, dev, read_only=False)
                        await self._disks.ask(FLAG_WAIT, dev, clear)
            except (OSError, sysfs.Unreadable) as error:
                log.debug("%s keeps its read-only flag for now: %s", dev, str(error) or "no answer")
                return
            self.forget(dev)

    def _is_needed(self, dev: DevNum) -> bool:
        """Return True if the device or a partition of it has a use that may rely on the flag.

        That is a reader, or any other use.
        """
        root = self._disks.root
        flagged = [
            dev,
            *(d.dev for d in self._devices.catalogue.above(dev) if read_only.whole_disk(root, d.dev) == dev),
        ]
        self._devices.uses.forget_ended_uses(flagged)
        self._readers.forget_unused()
        used = self._devices.uses.has_uncounted_use(flagged) or any(map(self._uses.seems_used, flagged))
        return used or any(each in self._readers for each in flagged)

    def _generation(self, dev: DevNum) -> str:
        return str(sysfs.generation(self._disks.root, dev))
