# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's counts of the uses of each device, and how far they can be trusted.

**Files** are counted in hooks that cannot be skipped, so their count is exact. A program's file is counted before its
open is judged, and a refused one stays for a moment. So :meth:`UseCounts.is_busy`, which decides whether a lease may be
released, counts every file: a permit may be on its way to the kernel. :meth:`UseCounts.is_used` leaves out callers that
wait or were refused, and only that is reported to people.

**Opens inside the kernel** are counted in flight by the guard, and a tracing program turns that into a file. If it was
skipped, or the kernel has only checked a permission, the count stays up. Then the kernel's own count of openers
decides, which knows even an export without a holder: our probe must be the only opener. The count is written off in the
kernel's table, because the keeper, the offline commands and the next daemon read it there.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial

from enforcer.daemon.devices.long_waits import KeepWaiting, ask_with_long_wait
from enforcer.kernel.abi import REOPEN_MS, Reader, UseEntry, UseFlag
from enforcer.kernel.tables import BpfTable, Tables
from enforcer.linux.processes import process
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.guests.qemu import is_qemu
from enforcer.storage.mounts import btrfs_siblings
from enforcer.storage.sysfs import Unreadable
from enforcer.storage.usage import exclusive_open
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
OPENERS_WAIT = WaitPolicy(3.0)  # a disk that does not answer within this may be in use
PROGRAM_NS = 5_000_000_000  # for so long after a close, the same program may open the device again
MOMENT_NS = 500_000_000  # within this, what it has started may do so: "btrfs replace" goes on in the background
# mdadm --create writes to one member after the other, and hands them to the kernel only at its end (Create.c).
_MDADM_NS = 600_000_000_000
_REOPEN_NS = (REOPEN_MS + 100) * 1_000_000


class UseCounts:
    """Reads the ledger, and writes off the counts that are left over."""

    def __init__(self, tables: Tables, disks: DiskAccess) -> None:
        self._tables, self._disks = tables, disks

    @property
    def readers(self) -> BpfTable[Reader]:
        """The devices whose uses are all readers."""
        return self._tables.readers

    def counts_of(self, dev: DevNum) -> tuple[int, int]:
        """Return the counted files and the opens in flight of one device."""
        counts = self._tables.ledger.get(dev.to_kernel())
        return (counts.uses, counts.inflight) if counts is not None else (0, 0)

    def counted_devices(self) -> set[DevNum]:
        """The devices that the kernel has counts of. No other one has a counted use."""
        return {DevNum.from_kernel(int.from_bytes(key, "little")) for key in self._tables.ledger.iter_keys()}

    def is_busy(self, dev: DevNum) -> bool:
        """True unless nothing has the device open, or is about to."""
        return self.counts_of(dev)[0] > 0 or self._opened_by_kernel(dev)

    def is_mounted_or_open(self, dev: DevNum) -> bool:
        """True if the device is busy or mounted.

        It works for any device, guarded or not, and for the number that btrfs gives itself.
        """
        return self.is_busy(dev) or dev in self.mounted_devices()

    def mounted_devices(self) -> set[DevNum]:
        """The devices of all filesystems that were mounted under the gate, and still exist."""
        supers = self._tables.supers
        return {DevNum.from_kernel(entry.dev) for entry in map(supers.get, supers.iter_keys()) if entry is not None}

    def permitted_count(self, dev: DevNum) -> int:
        """Count the device's files in use, without those that wait for a verdict or were refused."""
        counts = self._tables.ledger.get(dev.to_kernel())
        used = counts.uses - counts.unpermitted if counts is not None else 0
        if used <= 0:
            return 0
        # The kernel holds the claim back only while its own caller asks. Before that, btrfs may hang on another member.
        # Afterwards, it keeps the claim for a second mount that waits.
        claim = self._early_claim(dev)
        early = claim is not None and not claim.flags & UseFlag.HELD_BACK
        return int(used) - early

    def claim_ns(self, dev: DevNum) -> int:
        """The boot clock at which btrfs has claimed the device for a mount that has not begun, or 0."""
        claim = self._early_claim(dev)
        return int(claim.since_ns) if claim is not None else 0

    def _early_claim(self, dev: DevNum) -> UseEntry | None:
        writers = self._tables.writers.get(dev.to_kernel())
        use = self._tables.uses.get(writers.mount_file) if writers is not None and not writers.super else None
        if use is None or not use.flags & UseFlag.EARLY:
            return None
        # The table misses a mount on the members that another caller has claimed. sysfs lists them before any write.
        try:
            return None if btrfs_siblings(self._disks.root, [dev]) else use
        except Unreadable:
            return None

    def close_count(self, dev: DevNum) -> int:
        """Count the files of the device that have been closed so far."""
        counts = self._tables.ledger.get(dev.to_kernel())
        return counts.opened - counts.uses if counts is not None else 0

    def has_dirty_pages(self, dev: DevNum) -> bool:
        """Return True if the last close of the device has left dirty pages."""
        return self._tables.unwritten.get(dev.to_kernel()) is not None

    def mark_clean(self, dev: DevNum) -> None:
        """Note that the cache of a device was written back while nobody could use it."""
        self._tables.unwritten.delete(dev.to_kernel())

    def seems_used(self, dev: DevNum) -> bool:
        """True if the device is in use, or if a count of an open inside the kernel was left over."""
        return self.permitted_count(dev) > 0 or self._opened_by_kernel(dev)

    def writer_counts(self, dev: DevNum) -> tuple[int, int]:
        """Return :meth:`counts_of` without readers, and without callers that wait or were refused."""
        if not self.seems_used(dev) or self.readers.get(dev.to_kernel()) is not None:
            return 0, 0
        return self.permitted_count(dev), int(self._opened_by_kernel(dev))

    async def is_used(self, dev: DevNum) -> bool:
        """True if the device is in use. If only an open inside the kernel is counted, somebody must have it open."""
        return self.permitted_count(dev) > 0 or (self._opened_by_kernel(dev) and not await self.are_unopened([dev]))

    def may_be_opened_again(self, devices: Iterable[DevNum], moment_ns: int = MOMENT_NS) -> bool:
        """True if a program has just closed one of these devices, and is probably not done with it.

        Tools that write to a disk and then hand it to the kernel (mdadm, btrfs) close it in between. For btrfs, the
        kernel's own open cannot ask for a lease. For md the gate asks again, but another node could come first.
        """
        return any(self._may_be_opened_again(dev, moment_ns) for dev in devices)

    def zfs_may_reopen(self, dev: DevNum) -> bool:
        """True if ZFS has just closed the device. The guard would take its next open for the same use."""
        closed = self._tables.closes.get(dev.to_kernel())
        return closed is not None and not closed.tgid and boot_ns() - closed.at_ns < _REOPEN_NS

    def writers(self) -> dict[DevNum, set[int]]:
        """For each device in use, the processes that have opened it. 0 stands for the kernel itself."""
        found: dict[DevNum, set[int]] = {}
        for use in map(self._tables.uses.get, self._tables.uses.iter_keys()):
            if use is not None and not use.flags & UseFlag.UNPERMITTED:
                pid = use.tgid if use.flags & UseFlag.BY_PROGRAM else 0
                found.setdefault(DevNum.from_kernel(use.dev), set()).add(pid)
        return found

    def in_flight(self, devices: Iterable[DevNum]) -> list[DevNum]:
        """Return the devices with an open in flight, provided that none has a file open or being opened."""
        counts = [(dev, *self.counts_of(dev)) for dev in devices]
        if any(uses for _, uses, _ in counts) or any(self._tables.is_being_opened(dev) for dev, _, _ in counts):
            return []
        return [dev for dev, _, inflight in counts if inflight > 0]

    async def are_unopened(self, devices: Iterable[DevNum], keep_waiting: KeepWaiting | None = None) -> bool:
        """True if the kernel itself counts no opener of any of these devices. False if uncertain."""
        for dev in filter(self._disks.exists, devices):  # nothing reaches a LUN through a disk that is gone
            try:
                if (
                    await ask_with_long_wait(self._disks, OPENERS_WAIT, dev, partial(self._openers, dev), keep_waiting)
                    != 0
                ):
                    return False
            except TimeoutError:
                return False
        return True

    def write_off(self, devices: Iterable[DevNum]) -> None:
        """Forget the counts in flight. Nobody must have these devices open, and their leases must not be live."""
        for dev in devices:
            _, inflight = self.counts_of(dev)
            log.info("%s: %d opens were counted whose end was not seen; nobody has it open", dev, inflight)
            self._disks.reset_inflight(dev)

    def write_off_closed(self, dev: DevNum) -> None:
        """Write off the counts of a device without a lease, if nobody has it open or is opening it.

        It opens no disk.
        """
        if self._opened_by_kernel(dev) and self.in_flight([dev]) and self._disks.is_open(dev) is False:
            self.write_off([dev])

    def _opened_by_kernel(self, dev: DevNum) -> bool:
        return self.counts_of(dev)[1] > 0

    def _may_be_opened_again(self, dev: DevNum, moment_ns: int) -> bool:
        closed = self._tables.closes.get(dev.to_kernel())
        if closed is None:
            return False
        if not closed.tgid:
            return self.zfs_may_reopen(dev)
        passed_ns = boot_ns() - closed.at_ns
        program = process_name(closed.tgid) if passed_ns < _MDADM_NS else None
        if passed_ns >= PROGRAM_NS:
            return program == "mdadm"
        # QEMU closes a disk at the end of a live migration, and its guest stands still until the lease has moved
        return passed_ns < moment_ns if program is None else not is_qemu(program)

    def _openers(self, dev: DevNum) -> int | None:
        """Count the openers of the device (bd_openers, block/bdev.c), or return None if that fails."""
        number = dev.to_kernel()
        before = self._tables.ledger.get(number)
        try:
            exclusive_open.refresh_open_count(self._disks, dev)
        except OSError:
            return None
        after = self._tables.ledger.get(number)
        if before is None or after is None or after.looks == before.looks:
            return None
        return int(after.openers) - 1


def process_name(pid: int) -> str | None:
    """Return the name of a process, or None if it has ended.

    That includes a process that nobody has waited for (stat in proc(5)).
    """
    try:
        found = process.stat(pid)
    except (OSError, ValueError):
        return None
    return None if found.state in ("Z", "X") else from_bytes(found.comm)
