# SPDX-License-Identifier: GPL-2.0-or-later
"""Partition tables that another node may have changed.

The kernel reads a table once. If another node has written a new one since, a partition here may end in the middle of
another's, and both nodes would hold different leases on the same blocks. So the table is looked at again before a LUN
that was out of our hands is used, and if it changed the kernel must read it again first, or nothing is permitted.

The kernel cannot read it again while a partition is open, as by an active volume. A partition that has only grown at
its end may be used all the same: this kernel reaches no sector that its lease lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Collection, Mapping
from functools import partial
from subprocess import SubprocessError
from typing import Any

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.grips import covers
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import volume_name
from enforcer.storage import caches, parttable, paths
from enforcer.storage.caches import TableSeen
from enforcer.storage.commands.access import require_access
from enforcer.storage.commands.not_now import passes, until_ready
from enforcer.storage.disk_access import DiskAccess, Patience, Question
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
#: A disk that does not answer within this is looked at another time.
TABLE = Patience(4.0, step="the partition table of {}")
LIST = Patience(4.0, step="the partition table of {}")
SELDOM_S = 60.0  # a table that cannot be read is tried less and less often, but so often
Listing = dict[int, tuple[int, int]]  # number of a partition -> (start, size)


class Misplaced(str):
    """The sentence about a partition that lies elsewhere than its table says. ``update``: the command that mends it."""

    update = ""


class PartitionTables:
    """Digests of the tables as the kernel has read them, by disk."""

    def __init__(self, devices: Devices, disks: DiskAccess) -> None:
        self._devices, self._disks = devices, disks
        self._digests: dict[DevNum, str] = {}
        self._lists: dict[DevNum, tuple[str, Listing]] = {}  # what partx said, and of which table
        self._looks: dict[DevNum, asyncio.Task[None]] = {}
        self._failed: dict[DevNum, tuple[float, float]] = {}  # when a look failed first, and when to try again

    def forget(self, dev: DevNum) -> None:
        """The kernel has read the table anew, or the disk is another one."""
        self._digests.pop(dev, None)
        self._lists.pop(dev, None)
        self._failed.pop(dev, None)

    async def learn(self) -> None:
        """Look at the tables of guarded disks that are not known yet. Raises nothing, and waits for no dead disk."""
        guarded = {r.lun for k in self._devices.known.values() if k.guarding.guarded for r in k.device.resources}
        async for lun in in_portions(sorted(guarded)):
            for device in self._wholes(lun):
                due = self._failed.get(device.dev, (0.0, 0.0))[1] <= time.monotonic()
                if due and device.dev not in self._digests and device.dev not in self._looks:
                    self._looks[device.dev] = asyncio.create_task(self._learn(device))
        if first := [look for dev, look in self._looks.items() if dev not in self._failed]:
            await asyncio.wait(first, timeout=TABLE.within_s)

    async def _learn(self, device: Device) -> None:
        """One look at a time for a disk."""
        try:
            self._digests[device.dev] = (await self._table(device)).digest
        except (OSError, EnforcerError) as error:
            log.debug("the partition table of %s cannot be read: %s", device.name, error)
            now_s = time.monotonic()
            since_s = self._failed.get(device.dev, (now_s, 0.0))[0]
            self._failed[device.dev] = since_s, now_s + min(SELDOM_S, now_s - since_s)
        finally:
            self._looks.pop(device.dev, None)

    def questions(self, lun: str, starts: Mapping[DevNum, bytes]) -> list[Question]:
        """What :meth:`renew` has to know of the LUN. ``starts``: the first bytes of the disks that were just read."""
        return [self._question(device, starts) for device in self._wholes(lun)]

    def changed(self, tables: Mapping[DevNum, Any]) -> bool:
        """True if the kernel knows an older table than one of these answers. :meth:`renew` has it read the new one."""
        return any(
            isinstance(seen, TableSeen) and self._digests.get(dev, seen.digest) != seen.digest
            for dev, seen in tables.items()
        )

    async def renew(self, lun: str, wanted: Collection[ResourceId], tables: Mapping[DevNum, Any]) -> str:
        """Before ``wanted`` on a LUN is used that was out of our hands: why its table is not what the kernel thinks.

        ``tables``: by disk, the answers to :meth:`questions`. A disk that is newer than they are is asked now.
        """
        tables = await self._when_ready(lun, tables)
        wholes, down, live = self._wholes(lun), dict[DevNum, str](), None
        for device in wholes:
            try:
                table = tables[device.dev] if device.dev in tables else await self._table(device)
                if isinstance(table, Exception):
                    raise table
            except (OSError, EnforcerError) as error:
                down[device.dev] = _unread(device, error)  # another path may do, as beside a port on standby
                continue
            try:
                digest, whole = table
                if self._digests.get(device.dev, digest) != digest:
                    log.info("%s: the partition table has changed", device.name)
                    # refused while a partition is in use, and by a map: then each part that is wanted is compared
                    await asyncio.to_thread(caches.reread_partitions, self._disks, device.dev)
                    await self._devices.scanner.look_again(lun)
            except (OSError, EnforcerError) as error:
                if not paths.is_down(error):
                    return _unread(device, error)
                down[device.dev] = _unread(device, error)  # another path may do
                continue
            self._digests[device.dev], live = digest, device
            trouble = await self._misplaced(device, wanted, whole)
            if trouble:
                return trouble
        for device in (each for each in wholes if each.dev in down):  # its parts are under the same leases
            if trouble := await self._misplaced(device, wanted, by=live) if live else down[device.dev]:
                return trouble
        return ""

    async def _when_ready(self, lun: str, tables: Mapping[DevNum, Any]) -> Mapping[DevNum, Any]:
        """Ask again while no path has shown the table and one says "not now", until the caller's deadline."""

        def reasons_to_wait() -> list[OSError]:
            answers = tables.values()
            return [] if any(isinstance(each, TableSeen) for each in answers) else list(filter(passes, answers))

        async def again() -> None:
            nonlocal tables
            questions = self.questions(lun, {})
            answers = await self._disks.ask_in_turn(questions, in_order=0)
            tables = {each.about: answer for each, answer in zip(questions, answers, strict=True)}
            for error in reasons_to_wait():
                raise error

        if reasons_to_wait():
            with contextlib.suppress(OSError):
                await until_ready(again)
        return tables

    async def _misplaced(
        self, disk: Device, wanted: Collection[ResourceId], table: str = "", by: Device | None = None
    ) -> str:
        """Why a wanted partition of a disk is not the one that the disk's table means, or "".

        ``table``: ``TableSeen.whole`` of a moment ago. ``by``: another path, through which the table is read.
        """
        inside = {whole for resource in wanted for whole in resource.wholes()}
        wholes = {device.dev: device for whole in sorted(inside) for device in self._devices.catalogue.exactly(whole)}
        for part in (each for each in wholes.values() if each.below[:1] == (disk.dev,) and not volume_name(each)):
            try:
                there = await asyncio.to_thread(parttable.in_kernel, self._disks, part.dev)
            except (OSError, EnforcerError) as error:
                return _unread(disk, error)
            trouble = there and await self.misfit(by or disk, f"{part.name} is not", there, table, may_have_grown=True)
            if trouble:
                update = parttable.update_command(disk, parttable.map_name(part))
                misplaced = Misplaced(f"{trouble} ({update})")
                misplaced.update = update
                return misplaced
        return ""

    async def misfit(
        self, disk: Device, is_not: str, place: tuple[int, int, int], table: str = "", *, may_have_grown: bool = False
    ) -> str:
        """Why a part does not lie where the disk's own table has it, or "".

        ``is_not``: how that sentence begins, as in "sda1 is not" or "partition 1 would not be". ``place``: number,
        start and size, in sectors of 512 bytes. ``table``: as for :meth:`_misplaced`. ``may_have_grown``: the
        table may give it more room at its end.
        """
        try:
            listed = await self._list(disk, table)
        except (OSError, TimeoutError, SubprocessError, EnforcerError) as error:
            return _unread(disk, error)
        if parttable.agrees(place, listed) or (may_have_grown and parttable.has_grown(place, listed)):
            return ""
        return f"{is_not} where the partition table on {disk.name} has it"

    async def strayed(self, whole: ResourceId, held: Collection[ResourceId]) -> str:
        """Why the lease of a whole disk must stay as long as those of its parts that are held here, too; or "".

        The lease of a part is for the sectors that the table on the disk gives it. If this kernel has the part
        elsewhere, it writes to sectors that another node could lease as another part.
        """
        parts = [r for r in held if r != whole and covers(whole, r)]
        for disk in self._wholes(whole.lun) if parts and not whole.path else ():
            if trouble := await self._misplaced(disk, parts):
                return trouble
        return ""

    def _wholes(self, lun: str) -> list[Device]:
        """What the LUN is read through: its multipath map if it has one, for a path may be a standby or dead."""
        whole = self._devices.catalogue.exactly(ResourceId(lun))
        maps = [d for d in whole if d.carrier and d.below]
        disks = [d for d in whole if not d.below]
        return maps or [d for d in disks if d.size_bytes] or disks  # an unavailable port tells no size

    async def _table(self, device: Device) -> TableSeen:
        seen: TableSeen = await self._disks.ask(*self._question(device, {}))
        return seen

    def _question(self, device: Device, starts: Mapping[DevNum, bytes]) -> Question:
        one_of_several = not device.below and any(len(self._wholes(r.lun)) > 1 for r in device.resources)

        def read() -> TableSeen:
            if one_of_several:
                require_access(self._disks, device.dev)
            return caches.partition_table(self._disks, device.dev, starts.get(device.dev, b""))

        return Question(TABLE, device.dev, read)

    async def _list(self, disk: Device, table: str) -> Listing:
        """Another program reads the list. That takes longer than a lease, so the same table is not read twice."""
        of, listed = self._lists.get(disk.dev, ("", {}))
        if not table or table != of or not listed:  # partx lists nothing if its read has failed
            read = partial(parttable.on_disk, self._disks, disk.dev)
            listed = await until_ready(partial(self._disks.ask, LIST, disk.dev, read))
            self._lists[disk.dev] = table, listed
        return listed


def _unread(disk: Device, error: Exception) -> str:
    why = str(error) or f"{disk.name} has not answered in time"  # a time-out says nothing
    return f"the partition table of {disk.name} cannot be read: {why}"
