# SPDX-License-Identifier: GPL-2.0-or-later
"""Is nobody there any more, and has everything arrived? What must be sure before a lease goes.

Counts alone are not enough: a claim inside the kernel may be older than they are, so every device must let itself be
opened exclusively. And a writer that has closed its file may have left dirty pages: the kernel writes them back at the
close only if nobody else has the device open, not even for reading (bdev_release, block/bdev.c). What is written back
after the lease has gone is written into somebody else's filesystem. A path that is down cannot be written back, so it
keeps the lease if its last close has left such pages.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Iterable, Mapping
from functools import partial

from enforcer.model.kept import Cause, Kept
from enforcer.model.resource import DevNum, ResourceId
from enforcer.model.volumes import is_change
from enforcer.storage import caches, claims, paths
from enforcer.storage.disk_access import PROCESSES, DiskAccess, Patience
from enforcer.storage.usage import Usage
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.grips import most_specific
from enforcer.workflow.disks.use_counts import Uses

log = logging.getLogger(__name__)
Seen = Mapping[DevNum, Usage]
CLAIM = Patience(8.0)  # a disk that does not answer within this keeps its lease
CACHES = Patience(8.0)


def claimed(devices: Devices, disks: DiskAccess, dev: DevNum) -> bool:
    """True if something on this node has claimed the device, or if that cannot be told. Maps that carry it are no use:
    what uses them is counted by their own numbers. Waits for the disk: not for the loop."""
    return not devices.carries(dev) and claims.probe_exclusive(disks, dev) is not False


class Vacancy:
    """Looks at devices whose counts say that nothing uses them. Any doubt is a no."""

    def __init__(self, devices: Devices, uses: Uses, disks: DiskAccess) -> None:
        self._devices, self._uses, self._disks = devices, uses, disks
        self._next: asyncio.Task[Seen] | None = None

    def lost_in_use(self) -> bool:
        """True if a map is in use whose LUN nobody can tell."""
        return self.lost() is not None

    def lost(self) -> Kept | None:
        """Find such a map. Any lease of the daemon before this one may be for it."""
        for dev in self._devices.lost():
            if self._uses.busy(dev) or self._devices.used_uncounted([dev]):
                return Kept(Cause.UNKNOWN_LUN, f"{self._name(dev)} is in use, and nobody can tell its LUN")
        return None

    def _name(self, dev: DevNum) -> str:
        known = self._devices.known.get(dev)
        return known.device.name if known is not None else str(dev)

    async def used_uncounted(self, devices: Iterable[DevNum]) -> bool:
        """True if the whole machine, looked at once more, still shows a use of one of them."""
        try:
            found = await self._seen()
        except TimeoutError:
            log.warning(
                "a look at all processes has not ended within %g s; what it should find is kept", PROCESSES.within_s
            )
            return True
        self._devices.unseen = False
        used = False
        for dev in devices:
            sentence = await asyncio.to_thread(self._devices.use_of, dev, found[dev]) if dev in found else ""
            used |= bool(sentence)
            if not sentence or self._devices.uses.noted(dev):  # a remount changes the sentence
                self._devices.note_use(dev, sentence)
        return used

    async def _seen(self) -> Seen:
        """A look at the whole machine that begins after this call. It serves all who ask before it begins: when a node
        lets go of everything, many do."""
        if self._next is None:
            self._next = asyncio.create_task(self._look())
        return await asyncio.shield(self._next)

    async def _look(self) -> Seen:
        try:
            return await self._disks.ask(PROCESSES, "/proc", self._scan)
        finally:
            if self._next is asyncio.current_task():
                self._next = None

    def _scan(self) -> Seen:
        self._next = None  # who asks from now on needs a later look
        return self._disks.uses()

    async def sure(
        self, resource: ResourceId, devices: Iterable[DevNum], held: Container[ResourceId], wrote: bool
    ) -> bool:
        """True if nothing claims these devices of ``resource`` and nothing waits to be written to them.

        ``held``: everything that this node holds; ``wrote``: something may wait. If not, a disk that takes no writes
        here keeps no lease that another node could use.
        """
        return await self.doubt(resource, devices, held, wrote) is None

    async def doubt(
        self, resource: ResourceId, devices: Iterable[DevNum], held: Container[ResourceId], wrote: bool
    ) -> Kept | None:
        """Say why it is not :meth:`sure`."""
        if is_change(resource):
            return None  # LVM writes past the cache, and whatever claims its disks has another lease
        for dev in filter(self._disks.exists, devices):
            try:
                if await self._claimed(resource, dev, held):
                    return Kept(Cause.OPEN, f"{self._name(dev)} is still claimed")
            except TimeoutError:
                return Kept(Cause.OPEN, f"{self._name(dev)} could not be opened within {CLAIM.within_s:g} s")
            if wrote and (trouble := await self._write_back(dev)):
                return Kept(Cause.UNWRITTEN, f"{self._name(dev)} could not be written back: {trouble}")
        return None

    async def _write_back(self, dev: DevNum) -> str:
        """Returns why something may still wait to be written, or ""."""
        try:
            await self._disks.ask(CACHES, dev, partial(caches.drop_caches, self._disks, dev))
        except OSError as error:  # also TimeoutError, which says nothing
            if paths.is_down(error) and self._disks.exists(dev):
                return "it is down, and has dirty pages" if self._uses.unwritten(dev) else ""
            return (str(error) or "no answer") if self._disks.exists(dev) else ""
        self._uses.written(dev)
        return ""

    async def _claimed(self, resource: ResourceId, dev: DevNum, held: Container[ResourceId]) -> bool:
        look = partial(claimed, self._devices, self._disks, dev)
        if not await self._disks.ask(CLAIM, dev, look) or self._claimed_by_part(dev, resource, held):
            return False
        partitions = [part.dev for part in self._devices.above(dev) if part.start and not part.name.startswith("dm-")]
        return not await asyncio.to_thread(any, map(self._devices.carries, partitions))  # volumes claim a partition

    def _claimed_by_part(self, dev: DevNum, resource: ResourceId, held: Container[ResourceId]) -> bool:
        """A whole cannot be opened exclusively while a part of it is claimed; that part has a lease of its own."""
        return any(
            self._uses.busy(part.dev) and all(most_specific(held, r) not in (None, resource) for r in part.resources)
            for part in self._devices.above(dev)
        )
