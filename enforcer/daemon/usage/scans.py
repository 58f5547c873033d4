# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports what scans of all processes find to the record of older uses, and reads single findings again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.devices.older_uses import OlderUses, State, Use
from enforcer.daemon.usage.proofs import InUse
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.scan import Usage, read_again
from enforcer.util.clock import boot_ns

_POLL_S = 0.25


class Counts(Protocol):
    """The kernel's counts, as ``daemon/usage/counts.py`` reads them."""

    def of(self, dev: DevNum) -> tuple[int, int]: ...

    def permitted(self, dev: DevNum) -> int: ...

    def writing(self, dev: DevNum) -> tuple[int, int]: ...

    def closed(self, dev: DevNum) -> int: ...

    def writers(self) -> dict[DevNum, set[int]]: ...


class Scan(NamedTuple):
    """The result of a scan, for the devices that it has reported."""

    found: Mapping[DevNum, Usage]  # on the whole node
    used: set[DevNum]  # perhaps by counted files
    unsettled: bool  # another scan may tell more


class Scans:
    """It keeps no state. ``use_of(dev, usage)`` describes what of a finding is a use, and is not for the loop."""

    def __init__(self, record: OlderUses, counts: Counts, use_of: Callable[[DevNum, Usage], str]) -> None:
        self._record = record
        self._counts = counts
        self._use_of = use_of

    async def run(self, disks: DiskAccess, devices: Collection[DevNum] | None = None) -> Scan:
        """Scan all processes, and report these devices, or all. That may take minutes."""
        record = self._record
        if devices is None:
            closed = await asyncio.to_thread(self._closed, tuple(record.known))
        else:
            closed = self._closed(devices)  # without a wait, so that the releases of one round share a scan
        began_ns = boot_ns()
        found = await disks.looks.fresh()
        if devices is None:  # the record of a disk that has gone must not wait for the next disk with that number
            devices = record.all_in(State.UNKNOWN, State.HIDDEN, State.SEEN).union(found)
        used, unclear, unsettled = set[DevNum](), set[DevNum](), False
        async for dev in in_portions(devices):
            sentence = await asyncio.to_thread(self._use_of, dev, found[dev]) if dev in found else ""
            if not sentence:
                record.not_found(dev, began_ns)
                continue
            used.add(dev)
            if dev not in record.known and not disks.exists(dev):
                continue  # a mount may outlast its disk
            use, is_new = Use(sentence, found[dev], found[dev].written), record.use(dev) is None
            if not self._may_be_counted(dev, use.found, closed.get(dev, 0)):
                record.seen(dev, use, began_ns)
                unsettled |= is_new and not await self.confirm(dev) and record.may_write(dev)
            elif self._counts.permitted(dev):
                unclear.add(dev)
            elif record.state(dev) is not State.CLOSED and not await self._read_again(dev, use):
                record.unclear(dev, began_ns, only_counted=False)
                unsettled = True
        writers = self._counts.writers() if unclear & record.all_in(State.UNKNOWN, State.HIDDEN) else {}
        for dev in unclear:
            record.unclear(dev, began_ns, only_counted=_users(found[dev]) <= writers.get(dev, set()))
        used = {dev async for dev in in_portions(used) if not self._is_over(dev)}
        return Scan(found, used, unsettled)

    def _closed(self, devices: Collection[DevNum]) -> dict[DevNum, int]:
        return {dev: self._counts.closed(dev) for dev in devices}

    def _is_over(self, dev: DevNum) -> bool:
        """Tell whether the kernel shows that a finding has ended, or is of a counted file."""
        return self._record.state(dev) is State.CLOSED or self._record.is_closed(dev)

    async def confirm(self, dev: DevNum) -> bool:
        """Tell whether the use that was seen on a device goes on now, and note that. It needs no scan."""
        use = self._record.use(dev) if self._record.seen_since(dev) else None
        return use is not None and (use.lasting or await self._read_again(dev, use))

    def writer(self, dev: DevNum) -> InUse:
        """Tell when this node was last seen to use a device for writing.

        A count of an open inside the kernel may be left over, and a reader may keep a device open after an unknown user
        has gone. Neither proves anything, and a read-only mount leaves no mark.
        """
        if self._counts.writing(dev)[0]:
            return InUse(boot_ns())
        use = self._record.use(dev) if self._record.seen_since(dev) else None
        if use is None or use.found.written or (use.found.read_only and not (use.found.writers or use.found.export)):
            return InUse(None)
        return InUse(self._record.seen_ns(dev))

    async def writer_now(self, dev: DevNum) -> InUse:
        """Do the same, after reading the last finding again."""
        if self.writer(dev).at_ns is not None:
            await self.confirm(dev)
        return self.writer(dev)

    async def finds_writer(self, disks: DiskAccess, devices: Collection[DevNum], within_s: float) -> bool:
        """Tell whether this node writes to one of these devices. If an older use may, wait for a scan to tell.

        The scan that is running may tell it before a new one has begun.
        """
        since_ns = boot_ns()
        scan: asyncio.Task[Scan] | None = None
        try:
            while True:
                is_last = scan is not None and scan.done()
                if any([((await self.writer_now(dev)).at_ns or 0) >= since_ns for dev in devices]):
                    return True
                if is_last or boot_ns() >= since_ns + within_s * 1e9 or not any(map(self._record.may_write, devices)):
                    return False
                scan = scan or asyncio.create_task(self.run(disks, devices))
                await asyncio.wait({scan}, timeout=_POLL_S)
        finally:
            if scan is not None and not scan.cancel():
                scan.result()

    async def _read_again(self, dev: DevNum, use: Use) -> bool:
        """Read the descriptors, mounts and holders of a finding. A miss proves nothing, because a use can move."""
        began_ns, closed = boot_ns(), self._counts.closed(dev)

        def first_left() -> Usage | None:
            return next((now for now in read_again(use.found) if self._use_of(dev, now)), None)

        left = await asyncio.to_thread(first_left)
        if left is None or self._may_be_counted(dev, left, closed):
            return False
        self._record.seen(dev, use, began_ns)
        return self._record.seen_since(dev, began_ns)

    def _may_be_counted(self, dev: DevNum, used: Usage, closed_before: int) -> bool:
        """Tell whether a counted file, which is open or has been closed meanwhile, may explain a finding."""
        if used.export:
            return False  # it may hold no claim, so nothing else would keep its lease after the counted files
        waits = used.claimed and self._counts.of(dev)[0] > 0  # btrfs claims its members before it has a verdict
        return waits or self._counts.permitted(dev) > 0 or self._counts.closed(dev) != closed_before


def _users(used: Usage) -> set[int]:
    """List the processes of a use, and 0 for the kernel, as ``Counts.writers`` does."""
    in_kernel = used.mounted_at or used.swap or used.holders or used.claimed
    return {writer.pid for writer in used.writers} | ({0} if in_kernel else set())
