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
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial

from enforcer.model.kept import Cause, Kept
from enforcer.model.resource import DevNum, ResourceId
from enforcer.model.volumes import is_change
from enforcer.storage import caches, claims, paths
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.usage import Usage
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.grips import most_specific
from enforcer.workflow.disks.long_waits import WaitsOn, ask_patiently
from enforcer.workflow.disks.use_counts import Uses

Seen = Mapping[DevNum, Usage]
CLAIM = Patience(8.0)  # after this, a release makes way for a caller who wants its LUN
CACHES = Patience(8.0)


def claimed(devices: Devices, disks: DiskAccess, dev: DevNum) -> bool:
    """True if something on this node has claimed the device, or if that cannot be told. Maps that carry it are no use:
    what uses them is counted by their own numbers. Waits for the disk: not for the loop."""
    return not devices.carries(dev) and claims.probe_exclusive(disks, dev) is not False


class Vacancy:
    """Looks at devices whose counts say that nothing uses them. Any doubt is a no."""

    def __init__(self, devices: Devices, uses: Uses, disks: DiskAccess) -> None:
        self._devices, self._uses, self._disks = devices, uses, disks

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
        """Tell whether a new look at the whole machine shows a use of one of them. That may take minutes."""
        found: Seen = await self._disks.looks.fresh()
        self._devices.unseen = False
        used = False
        for dev in devices:
            sentence = await asyncio.to_thread(self._devices.use_of, dev, found[dev]) if dev in found else ""
            used |= bool(sentence)
            if not sentence or self._devices.uses.noted(dev):  # a remount changes the sentence
                self._devices.note_use(dev, sentence)
        return used

    async def sure(
        self, resource: ResourceId, devices: Iterable[DevNum], held: Container[ResourceId], wrote: bool
    ) -> bool:
        """True if nothing claims these devices of ``resource`` and nothing waits to be written to them.

        ``held``: everything that this node holds; ``wrote``: something may wait. If not, a disk that takes no writes
        here keeps no lease that another node could use.
        """
        return await self.doubt(resource, devices, held, wrote) is None

    async def doubt(
        self,
        resource: ResourceId,
        devices: Iterable[DevNum],
        held: Container[ResourceId],
        wrote: bool,
        waits_on: Callable[[Kept], bool] | None = None,
    ) -> Kept | None:
        """Say why it is not :meth:`sure`. ``waits_on`` hears of a disk that is late, and tells whether to wait on."""
        if is_change(resource):
            return None  # LVM writes past the cache, and whatever claims its disks has another lease
        for dev in filter(self._disks.exists, devices):
            unopened = Kept(Cause.OPEN, f"{self._name(dev)} could not be opened within {CLAIM.within_s:g} s")
            try:
                if await self._claimed(resource, dev, held, waits_on and partial(waits_on, unopened)):
                    return Kept(Cause.OPEN, f"{self._name(dev)} is still claimed")
            except TimeoutError:
                return unopened
            late = waits_on and partial(waits_on, self._unwritten(dev, "no answer"))
            if wrote and (trouble := await self._write_back(dev, late)):
                return self._unwritten(dev, trouble)
        return None

    def _unwritten(self, dev: DevNum, trouble: str) -> Kept:
        return Kept(Cause.UNWRITTEN, f"{self._name(dev)} could not be written back: {trouble}")

    async def _write_back(self, dev: DevNum, waits_on: WaitsOn | None) -> str:
        """Returns why something may still wait to be written, or ""."""
        try:
            await ask_patiently(self._disks, CACHES, dev, partial(caches.drop_caches, self._disks, dev), waits_on)
        except OSError as error:  # also TimeoutError, which says nothing
            if paths.is_down(error) and self._disks.exists(dev):
                return "it is down, and has dirty pages" if self._uses.unwritten(dev) else ""
            return (str(error) or "no answer") if self._disks.exists(dev) else ""
        self._uses.written(dev)
        return ""

    async def _claimed(
        self, resource: ResourceId, dev: DevNum, held: Container[ResourceId], waits_on: WaitsOn | None
    ) -> bool:
        look = partial(claimed, self._devices, self._disks, dev)
        taken = await ask_patiently(self._disks, CLAIM, dev, look, waits_on)
        if not taken or self._claimed_by_part(dev, resource, held):
            return False
        partitions = [part.dev for part in self._devices.above(dev) if part.start and not part.name.startswith("dm-")]
        return not await asyncio.to_thread(any, map(self._devices.carries, partitions))  # volumes claim a partition

    def _claimed_by_part(self, dev: DevNum, resource: ResourceId, held: Container[ResourceId]) -> bool:
        """A whole cannot be opened exclusively while a part of it is claimed; that part has a lease of its own."""
        return any(
            self._uses.busy(part.dev) and all(most_specific(held, r) not in (None, resource) for r in part.resources)
            for part in self._devices.above(dev)
        )
