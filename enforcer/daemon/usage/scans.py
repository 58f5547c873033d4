# SPDX-License-Identifier: GPL-2.0-or-later
"""Scan all processes for older uses, and recheck single results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.older_uses import OlderUse, OlderUses, OlderUseState
from enforcer.daemon.usage.proofs import InUse
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.scan import Usage, recheck
from enforcer.util.clock import boot_ns

_POLL_S = 0.25


class KernelCounts(Protocol):
    """The kernel's use counts, as ``UseCounts`` reads them."""

    def counts_of(self, dev: DevNum) -> tuple[int, int]: ...

    def permitted_count(self, dev: DevNum) -> int: ...

    def writer_counts(self, dev: DevNum) -> tuple[int, int]: ...

    def close_count(self, dev: DevNum) -> int: ...

    def writers(self) -> dict[DevNum, set[int]]: ...


class UsageScanResult(NamedTuple):
    """The result of a scan, for the devices that it has reported."""

    found: Mapping[DevNum, Usage]  # on the whole node
    used: set[DevNum]  # perhaps by counted files
    unsettled: bool  # another scan may show more


class UsageScanner:
    """Stateless scanner that reports to the record of older uses.

    ``describe_use(dev, usage)`` describes the part of a result that is a use. It must not run on the loop.
    """

    def __init__(self, record: OlderUses, counts: KernelCounts, describe_use: Callable[[DevNum, Usage], str]) -> None:
        self._record = record
        self._counts = counts
        self._describe_use = describe_use

    async def run(self, disks: DiskAccess, devices: Collection[DevNum] | None = None) -> UsageScanResult:
        """Scan all processes, and report these devices, or all. That may take minutes."""
        record = self._record
        if devices is None:
            closed = await asyncio.to_thread(self._close_counts, tuple(record.known))
        else:
            closed = self._close_counts(devices)  # without a wait, so that the releases of one round share a scan
        began_ns = boot_ns()
        found = await disks.process_scanner.scan()
        if devices is None:  # the record of a disk that has gone must not wait for the next disk with that number
            devices = record.devices_in(OlderUseState.UNKNOWN, OlderUseState.HIDDEN, OlderUseState.SEEN).union(found)
        used, unclear, unsettled = set[DevNum](), set[DevNum](), False
        async for dev in in_batches(devices):
            description = await asyncio.to_thread(self._describe_use, dev, found[dev]) if dev in found else ""
            if not description:
                record.record_not_found(dev, began_ns)
                continue
            used.add(dev)
            if dev not in record.known and not disks.exists(dev):
                continue  # a mount may outlast its disk
            use, is_new = OlderUse(description, found[dev], found[dev].written), record.use(dev) is None
            if not self._may_be_counted(dev, use.usage, closed.get(dev, 0)):
                record.record_seen(dev, use, began_ns)
                unsettled |= is_new and not await self.confirm(dev) and record.may_write(dev)
            elif self._counts.permitted_count(dev):
                unclear.add(dev)
            elif record.state(dev) is not OlderUseState.CLOSED and not await self._recheck(dev, use):
                record.record_unclear(dev, began_ns, only_counted=False)
                unsettled = True
        writers = (
            self._counts.writers() if unclear & record.devices_in(OlderUseState.UNKNOWN, OlderUseState.HIDDEN) else {}
        )
        for dev in unclear:
            record.record_unclear(dev, began_ns, only_counted=_user_pids(found[dev]) <= writers.get(dev, set()))
        used = {dev async for dev in in_batches(used) if not self._has_ended(dev)}
        return UsageScanResult(found, used, unsettled)

    def _close_counts(self, devices: Collection[DevNum]) -> dict[DevNum, int]:
        return {dev: self._counts.close_count(dev) for dev in devices}

    def _has_ended(self, dev: DevNum) -> bool:
        """Return True if the kernel shows that a found use has ended, or belongs to a counted file."""
        return self._record.state(dev) is OlderUseState.CLOSED or self._record.is_closed(dev)

    async def confirm(self, dev: DevNum) -> bool:
        """Check that the use seen on a device still exists, and record that. It needs no scan."""
        use = self._record.use(dev) if self._record.seen_since(dev) else None
        return use is not None and (use.lasting or await self._recheck(dev, use))

    def last_write_use(self, dev: DevNum) -> InUse:
        """Return when this node was last seen to use a device for writing.

        A count of an open inside the kernel may be left over, and a reader may keep a device open after an unknown user
        has gone. Neither proves anything, and a read-only mount leaves no mark.
        """
        if self._counts.writer_counts(dev)[0]:
            return InUse(boot_ns())
        use = self._record.use(dev) if self._record.seen_since(dev) else None
        if use is None or use.usage.written or (use.usage.read_only and not (use.usage.writers or use.usage.export)):
            return InUse(None)
        return InUse(self._record.seen_ns(dev))

    async def recheck_write_use(self, dev: DevNum) -> InUse:
        """Recheck the last use found, then return :meth:`last_write_use`."""
        if self.last_write_use(dev).at_ns is not None:
            await self.confirm(dev)
        return self.last_write_use(dev)

    async def has_writer(self, disks: DiskAccess, devices: Collection[DevNum], within_s: float) -> bool:
        """Return True if this node writes to one of these devices.

        If an older use may write, wait for a scan to decide. The running scan may decide before a new one has started.
        """
        since_ns = boot_ns()
        scan: asyncio.Task[UsageScanResult] | None = None
        try:
            while True:
                is_last = scan is not None and scan.done()
                if any([((await self.recheck_write_use(dev)).at_ns or 0) >= since_ns for dev in devices]):
                    return True
                if is_last or boot_ns() >= since_ns + within_s * 1e9 or not any(map(self._record.may_write, devices)):
                    return False
                scan = scan or asyncio.create_task(self.run(disks, devices))
                await asyncio.wait({scan}, timeout=_POLL_S)
        finally:
            if scan is not None and not scan.cancel():
                scan.result()

    async def _recheck(self, dev: DevNum, use: OlderUse) -> bool:
        """Reread the descriptors, mounts and holders of a found use.

        A miss proves nothing, because a use can move.
        """
        began_ns, closed = boot_ns(), self._counts.close_count(dev)

        def first_remaining() -> Usage | None:
            return next((now for now in recheck(use.usage) if self._describe_use(dev, now)), None)

        left = await asyncio.to_thread(first_remaining)
        if left is None or self._may_be_counted(dev, left, closed):
            return False
        self._record.record_seen(dev, use, began_ns)
        return self._record.seen_since(dev, began_ns)

    def _may_be_counted(self, dev: DevNum, used: Usage, closed_before: int) -> bool:
        """Return True if a counted file, open or closed meanwhile, may explain a found use."""
        if used.export:
            return False  # it may hold no claim, so nothing else would keep its lease after the counted files
        waits = used.claimed and self._counts.counts_of(dev)[0] > 0  # btrfs claims its members before it has a verdict
        return waits or self._counts.permitted_count(dev) > 0 or self._counts.close_count(dev) != closed_before


def _user_pids(used: Usage) -> set[int]:
    """List the processes of a use, and 0 for the kernel, as ``KernelCounts.writers`` does."""
    in_kernel = used.mounted_at or used.swap or used.holders or used.claimed
    return {writer.pid for writer in used.writers} | ({0} if in_kernel else set())
