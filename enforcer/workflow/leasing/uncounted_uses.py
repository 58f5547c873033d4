# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that the kernel's counts do not know, because they began before it counted. They are looked for in /proc."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from enforcer.model.resource import DevNum, ResourceId
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage import Usage
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.use_counts import Uses
from enforcer.workflow.portions import in_portions

log = logging.getLogger(__name__)
LOOK_S = 5.0


class UncountedUses:
    """Finds them, and notes them with their devices. A look reads all of /proc, so it is made only if it is wanted."""

    def __init__(self, devices: Devices, counts: Uses, disks: DiskAccess) -> None:
        self._devices, self._counts, self._disks = devices, counts, disks
        self._look: asyncio.Task[Mapping[DevNum, Usage]] | None = None
        self._looked = False
        self._closed: dict[DevNum, int] = {}  # files of each device, before the look began
        self._doubted: set[DevNum] = set()  # before the look began
        self._older = devices.uses.older
        self._older.begin(disks.is_open)
        self.wanted = True
        # Found for the first time, by a look during which a counted file was closed. The look may have seen that file.
        self.unconfirmed: frozenset[DevNum] = frozenset()

    def look_again(self) -> None:
        """There may be such uses that nobody has looked for, or one of them may have ended."""
        self.wanted = True

    def may_be_written(self, resource: ResourceId) -> bool:
        """Tell whether something may write to a resource now, also a use that no look has found yet."""
        return any(
            self._devices.known[dev].device.in_use or self._older.may_be_used(dev) or any(self._counts.writing(dev))
            for dev in self._devices.catalogue.numbers_inside(resource)
        )

    def look_for_hidden(self) -> None:
        """Want a look if the counted files have gone that may have hidden an older use. A release looks by itself."""
        self.wanted |= not self._looked
        for dev in self._older.doubted - self._devices.uses.all_noted() if self._looked else ():
            known = self._devices.known.get(dev)
            if known is None:
                self._older.doubted.discard(dev)
            elif known.may_be_lost or (known.guarding.guarded and not self._devices.table.covering(known.device)):
                self.wanted |= not self._counts.busy(dev) and self._older.may_be_used(dev)

    async def find(self) -> None:
        """Look now, for at most ``LOOK_S``. What a longer look finds is noted by the first call after its end.

        Whatever begins now is counted. So once a look has ended, nothing is unseen, however long the next one takes.
        On a node with many open files, each may take a minute.
        """
        self.wanted, late = False, self._look is not None
        self._devices.unseen = not self._looked
        if self._look is None:
            self._look = asyncio.create_task(self._scan(tuple(self._devices.known)))
        await asyncio.wait({self._look}, timeout=0 if late else LOOK_S)
        if not self._look.done():
            self.wanted = True
            if not (late or self._looked):
                log.warning("a scan of all processes takes longer than %g s; open disks keep their leases", LOOK_S)
            return
        look, self._look = self._look, None
        new = await self._note(look.result())
        self._looked = True
        self._devices.unseen = False
        self.unconfirmed = frozenset(filter(self._has_closed_a_file, new))
        self._devices.forget_ended_uses(self.unconfirmed)  # now: the claim of a btrfs that waits would hide their end
        self.wanted |= bool(self.unconfirmed or (new and late))  # what was found late may be over by now

    async def _scan(self, devices: tuple[DevNum, ...]) -> Mapping[DevNum, Usage]:
        self._doubted = {dev async for dev in in_portions(self._older.doubted) if self._older.may_be_used(dev)}
        self._closed = await asyncio.to_thread(lambda: {dev: self._counts.closed(dev) for dev in devices})
        return await self._disks.looks.fresh()

    async def _note(self, found: Mapping[DevNum, Usage]) -> set[DevNum]:
        """Note the uses with their devices. Returns the devices of those that were not known before."""
        before = {known.device.dev for known in self._devices.known.values() if known.device.in_use}
        # A disk may have gone during the last look. Its note must not wait for the next disk with that number.
        async for dev in in_portions((before | self._devices.uses.all_noted()) - found.keys()):
            self._devices.note_use(dev, "")
        sentences = {dev: await asyncio.to_thread(self._devices.use_of, dev, used) for dev, used in found.items()}
        uncounted = {dev: sentence for dev, sentence in sentences.items() if self._is_older(dev, found[dev])}
        async for dev in in_portions(uncounted):
            if dev in self._devices.known or self._disks.exists(dev):  # a mount may outlast its disk
                self._devices.note_use(dev, uncounted[dev], found[dev])
        self._older.doubted -= {dev for dev in self._doubted if not sentences.get(dev)}
        hidden = (self._older.doubted & found.keys()) - uncounted.keys()
        counted = self._counts.writers() if hidden else {}
        self._older.other_users = {dev for dev in hidden if not _users(found[dev]) <= counted.get(dev, set())}
        return {dev for dev in uncounted if self._devices.uses.noted(dev) and dev not in before}

    def _has_closed_a_file(self, dev: DevNum) -> bool:
        """Tell whether a counted file of the device was closed since the look began."""
        return self._counts.closed(dev) != self._closed.get(dev, 0)

    def _is_older(self, dev: DevNum, used: Usage) -> bool:
        """Tell whether a use that a look has found may be one that the kernel has not counted."""
        if used.export:
            return True  # it may hold no claim, so nothing else would keep its lease after the counted files
        if self._counts.permitted(dev):
            return False
        waits = used.claimed and self._counts.of(dev)[0] > 0  # btrfs claims its members before it has a verdict
        # Such a claim, or a reader, hides that a counted use has ended since the look. A cleared device has no other.
        is_clear = dev in self._older.were_closed or (dev not in self._older.doubted and self._counts.claim_ns(dev) > 0)
        waits |= is_clear and self._has_closed_a_file(dev)
        self.wanted |= waits
        return not waits


def _users(used: Usage) -> set[int]:
    """List the processes of a use, and 0 for the kernel, as ``Uses.writers`` does."""
    in_kernel = used.mounted_at or used.swap or used.holders or used.claimed
    return {writer.pid for writer in used.writers} | ({0} if in_kernel else set())
