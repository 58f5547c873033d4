# SPDX-License-Identifier: GPL-2.0-or-later
"""Partition tables that another node may have changed.

The kernel reads a table once. If another node has written a new one since, a partition here may end in the middle of
another's, and both nodes would hold different leases on the same blocks. So the table is checked again before a LUN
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

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import covers
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import map_name, volume_name
from enforcer.storage import caches, parttable, paths
from enforcer.storage.caches import PartitionTableDigest
from enforcer.storage.commands.access import require_access
from enforcer.storage.commands.transient_errors import is_transient, retry_until_ready
from enforcer.storage.disk_access import DiskAccess, DiskQuery, WaitPolicy
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
#: A disk that does not answer within this is checked another time.
TABLE_WAIT = WaitPolicy(4.0, step="the partition table of {}")
LIST_WAIT = WaitPolicy(4.0, step="the partition table of {}")
MAX_RETRY_S = 60.0  # a table that cannot be read is tried less and less often, but so often
Listing = dict[int, tuple[int, int]]  # number of a partition -> (start, size)


class Misplaced(str):
    """Message about a partition that is not where its table says.

    ``update`` is the command that repairs it.
    """

    update = ""


class PartitionTables:
    """Digests of the tables as the kernel has read them, by disk."""

    def __init__(self, devices: Devices, disks: DiskAccess) -> None:
        self._devices, self._disks = devices, disks
        self._digests: dict[DevNum, str] = {}
        self._lists: dict[DevNum, tuple[str, Listing]] = {}  # what partx said, and of which table
        self._reread: dict[DevNum, str] = {}  # the digest of the table that :meth:`update` has had read last
        self._reads: dict[DevNum, asyncio.Task[None]] = {}
        self._failed: dict[DevNum, tuple[float, float]] = {}  # when a check failed first, and when to try again

    def forget(self, dev: DevNum) -> None:
        """Forget a table, because the kernel has reread it, or the disk is another one."""
        self._digests.pop(dev, None)
        self._lists.pop(dev, None)
        self._failed.pop(dev, None)

    async def read_unknown(self) -> None:
        """Read the tables of guarded disks that are not known yet.

        It raises nothing, and waits for no dead disk.
        """
        guarded = {r.lun for k in self._devices.known.values() if k.guarding.guarded for r in k.device.resources}
        async for lun in in_batches(sorted(guarded)):
            for device in self._whole_disks(lun):
                due = self._failed.get(device.dev, (0.0, 0.0))[1] <= time.monotonic()
                if due and device.dev not in self._digests and device.dev not in self._reads:
                    self._reads[device.dev] = asyncio.create_task(self._read_digest(device))
        if first := [task for dev, task in self._reads.items() if dev not in self._failed]:
            await asyncio.wait(first, timeout=TABLE_WAIT.within_s)

    async def _read_digest(self, device: Device) -> None:
        """Read and keep the digest of a disk's table. Only one read runs at a time for a disk."""
        try:
            self._digests[device.dev] = (await self._read_table(device)).digest
        except (OSError, EnforcerError) as error:
            log.debug("the partition table of %s cannot be read: %s", device.name, error)
            now_s = time.monotonic()
            since_s = self._failed.get(device.dev, (now_s, 0.0))[0]
            self._failed[device.dev] = since_s, now_s + min(MAX_RETRY_S, now_s - since_s)
        finally:
            self._reads.pop(device.dev, None)

    def questions(self, lun: str, starts: Mapping[DevNum, bytes]) -> list[DiskQuery]:
        """Return the reads that :meth:`verify` needs for the LUN.

        ``starts`` has the first bytes of the disks that were just read.
        """
        return [self._question(device, starts) for device in self._whole_disks(lun)]

    def has_changed(self, tables: Mapping[DevNum, Any]) -> bool:
        """True if the kernel knows an older table than one of these. :meth:`verify` makes it reread."""
        return any(
            isinstance(seen, PartitionTableDigest) and self._digests.get(dev, seen.digest) != seen.digest
            for dev, seen in tables.items()
        )

    async def verify(self, lun: str, wanted: Collection[ResourceId], tables: Mapping[DevNum, Any]) -> str:
        """Check a LUN's table against the kernel's, and return the problem or "".

        Call it before ``wanted`` is used on a LUN that another node may have written. ``tables`` has the results of
        :meth:`questions`, by disk. A disk that is newer than they are is read now.
        """
        tables = await self._retry_until_ready(lun, tables)
        wholes, down, live = self._whole_disks(lun), dict[DevNum, str](), None
        for device in wholes:
            try:
                table = tables[device.dev] if device.dev in tables else await self._read_table(device)
                if isinstance(table, Exception):
                    raise table
            except (OSError, EnforcerError) as error:
                # Another path may do, as beside a port on standby.
                down[device.dev] = _describe_read_error(device, error)
                continue
            try:
                digest, whole = table
                if self._digests.get(device.dev, digest) != digest:
                    log.info("%s: the partition table has changed", device.name)
                    # refused while a partition is in use, and by a map: then each part that is wanted is compared
                    await asyncio.to_thread(caches.reread_partitions, self._disks, device.dev)
                    await self._devices.scanner.scan_all(lun)
            except (OSError, EnforcerError) as error:
                if not paths.is_down(error):
                    return _describe_read_error(device, error)
                down[device.dev] = _describe_read_error(device, error)  # another path may do
                continue
            self._digests[device.dev], live = digest, device
            problem = await self._find_misplaced(device, wanted, whole)
            if problem:
                return problem
        for device in (each for each in wholes if each.dev in down):  # its parts are under the same leases
            if problem := await self._find_misplaced(device, wanted, by=live) if live else down[device.dev]:
                return problem
        return ""

    async def update(self, lun: str, *, was_shared: bool) -> str:
        """Give the kernel the partitions that a LUN's table has. Return why an unused one may be misplaced, or "".

        A digest shows only the changes since this daemon's start, so with ``was_shared`` the partitions are compared in
        any case. Without it, those that were added by hand to a local disk stay.
        """
        tables = await self._read_tables(lun)
        if not (was_shared or self.has_changed(tables)):
            return ""
        problem = await self.verify(lun, self._unused_parts(lun), tables)
        if isinstance(problem, Misplaced) and await self._reread_once(lun):
            problem = await self.verify(lun, self._unused_parts(lun), {})
        if problem and self._unused_parts(lun):
            return problem
        for disk in self._whole_disks(lun):
            self._reread.pop(disk.dev, None)
        return ""

    def _unused_parts(self, lun: str) -> set[ResourceId]:
        """Name the partitions of a LUN that have no use. Nothing can refuse a use that runs."""
        idle = (x for x in self._devices.catalogue.non_volumes_on(lun) if not self._devices.uses.in_use(x.dev))
        return {r for each in idle for r in each.resources if r.lun == lun and r.path}

    async def _reread_once(self, lun: str) -> bool:
        """Have the kernel read a LUN's table again, and return True if it has.

        That replaces all partition devices, so it is not repeated for a table with which it has not helped.
        """
        done = False
        for disk in self._whole_disks(lun):
            if (digest := self._digests.get(disk.dev, "")) != self._reread.get(disk.dev):
                with contextlib.suppress(OSError, EnforcerError):
                    if await self._disks.ask(
                        TABLE_WAIT, disk.dev, partial(caches.reread_partitions, self._disks, disk.dev)
                    ):
                        self._reread[disk.dev], done = digest, True
        if done:
            await self._devices.scanner.scan_all(lun)
        return done

    async def _read_tables(self, lun: str) -> dict[DevNum, Any]:
        questions = self.questions(lun, {})
        answers = await self._disks.ask_batch(questions, in_order=0)
        return {each.about: answer for each, answer in zip(questions, answers, strict=True)}

    async def _retry_until_ready(self, lun: str, tables: Mapping[DevNum, Any]) -> Mapping[DevNum, Any]:
        """Ask again while no path has shown the table and one says "not now", until the caller's deadline."""

        def reasons_to_wait() -> list[OSError]:
            answers = tables.values()
            return (
                []
                if any(isinstance(each, PartitionTableDigest) for each in answers)
                else list(filter(is_transient, answers))
            )

        async def again() -> None:
            nonlocal tables
            tables = await self._read_tables(lun)
            for error in reasons_to_wait():
                raise error

        if reasons_to_wait():
            with contextlib.suppress(OSError):
                await retry_until_ready(again)
        return tables

    async def _find_misplaced(
        self, disk: Device, wanted: Collection[ResourceId], table: str = "", by: Device | None = None
    ) -> str:
        """Return why a wanted partition is not the one that the disk's table means, or "".

        ``table`` is ``PartitionTableDigest.complete_digest`` of a moment ago. ``by`` is another path, through which the
        table is read.
        """
        inside = {whole for resource in wanted for whole in resource.with_ancestors()}
        wholes = {
            device.dev: device for whole in sorted(inside) for device in self._devices.catalogue.with_resource(whole)
        }
        for part in (each for each in wholes.values() if each.below[:1] == (disk.dev,) and not volume_name(each)):
            try:
                in_kernel = await asyncio.to_thread(parttable.read_kernel_partition, self._disks, part.dev)
            except (OSError, EnforcerError) as error:
                return _describe_read_error(disk, error)
            problem = in_kernel and await self.describe_mismatch(
                by or disk, f"{part.name} is not", in_kernel, table, may_have_grown=True
            )
            if problem:
                update = parttable.update_command(disk, map_name(part))
                misplaced = Misplaced(f"{problem} ({update})")
                misplaced.update = update
                return misplaced
        return ""

    async def describe_mismatch(
        self, disk: Device, prefix: str, place: tuple[int, int, int], table: str = "", *, may_have_grown: bool = False
    ) -> str:
        """Return why a partition is not where the disk's own table has it, or "".

        ``prefix`` starts that message, as in "sda1 is not" or "partition 1 would not be". ``place`` is the number,
        start and size, in sectors of 512 bytes. ``table`` is as for :meth:`_find_misplaced`. With ``may_have_grown``,
        the table may give it more space at its end.
        """
        try:
            listed = await self._list_partitions(disk, table)
        except (OSError, TimeoutError, SubprocessError, EnforcerError) as error:
            return _describe_read_error(disk, error)
        if parttable.matches_table(place, listed) or (may_have_grown and parttable.has_grown(place, listed)):
            return ""
        return f"{prefix} where the partition table on {disk.name} has it"

    async def reason_to_keep_whole(self, whole: ResourceId, held: Collection[ResourceId]) -> str:
        """Return why the lease of a whole disk must stay as long as those of its held parts, or "".

        The lease of a part is for the sectors that the table on the disk gives it. If this kernel has the part
        elsewhere, it writes to sectors that another node could lease as another part.
        """
        parts = [r for r in held if r != whole and covers(whole, r)]
        for disk in self._whole_disks(whole.lun) if parts and not whole.path else ():
            if problem := await self._find_misplaced(disk, parts):
                return problem
        return ""

    def _whole_disks(self, lun: str) -> list[Device]:
        """Return the devices through which the LUN is read.

        That is its multipath map if it has one, because a path may be on standby or dead.
        """
        whole = self._devices.catalogue.with_resource(ResourceId(lun))
        maps = [d for d in whole if d.carrier and d.below]
        disks = [d for d in whole if not d.below]
        return maps or [d for d in disks if d.size_bytes] or disks  # an unavailable port reports no size

    async def _read_table(self, device: Device) -> PartitionTableDigest:
        seen: PartitionTableDigest = await self._disks.ask(*self._question(device, {}))
        return seen

    def _question(self, device: Device, starts: Mapping[DevNum, bytes]) -> DiskQuery:
        one_of_several = not device.below and any(len(self._whole_disks(r.lun)) > 1 for r in device.resources)

        def read() -> PartitionTableDigest:
            if one_of_several:
                require_access(self._disks, device.dev)
            return caches.read_table_digest(self._disks, device.dev, starts.get(device.dev, b""))

        return DiskQuery(TABLE_WAIT, device.dev, read)

    async def _list_partitions(self, disk: Device, table: str) -> Listing:
        """List the partitions on a disk, with another program.

        That takes longer than getting a lease, so the same table is not read twice.
        """
        listed_table, listed = self._lists.get(disk.dev, ("", {}))
        if not table or table != listed_table or not listed:  # partx lists nothing if its read has failed
            read = partial(parttable.read_disk_table, self._disks, disk.dev)
            listed = await retry_until_ready(partial(self._disks.ask, LIST_WAIT, disk.dev, read))
            self._lists[disk.dev] = table, listed
        return listed


def _describe_read_error(disk: Device, error: Exception) -> str:
    reason = str(error) or f"{disk.name} has not answered in time"  # a time-out says nothing
    return f"the partition table of {disk.name} cannot be read: {reason}"
