# SPDX-License-Identifier: GPL-2.0-or-later
"""Every superblock on a block device of this node, guarded or not.

A superblock, and not a mount point, is what uses a device: after a lazy umount, or in another mount namespace, a
filesystem is mounted although nobody sees it. The kernel reports when a superblock is handed out, and when it is gone
(bpf/note.h, bpf/supers.h). The table ``supers`` has all of them, so a lost event costs a few seconds.

What was mounted before enforcement began is in no table. ``Devices`` knows of it (``Device.in_use``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from enforcer.daemon.base.batches import in_batches
from enforcer.kernel import abi
from enforcer.kernel.events import KernelEvent
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import DevNum
from enforcer.model.mounted import MountedBy
from enforcer.util.escape import from_bytes


@dataclass(frozen=True, slots=True)
class Mounter:
    """The caller of a mount, as the kernel reported it while the caller was there."""

    by: MountedBy = field(default_factory=MountedBy)
    pid: int = 0
    target: str = ""  # where to, if the system call said so
    fstype: str = ""
    read_only: bool = False
    rule: str = ""  # that has decided about it


UNKNOWN_MOUNTER = Mounter()


@dataclass(slots=True, eq=False)
class Superblock:
    """One superblock. ``since_ns`` is on the boot clock, and 0 for one from before enforcement."""

    dev: DevNum
    since_ns: int
    mounter: Mounter = UNKNOWN_MOUNTER
    gone: bool = False
    end_reported: bool = False  # its end is reported
    failed_scans: int = 0  # for its mount points, without a result
    former_target: str = ""  # the mounter's, once there was an umount

    @property
    def id(self) -> str:
        """An id that is unique within this boot."""
        return f"{self.dev}@{self.since_ns}"


class SuperblockTracker:
    """Tracks all superblocks, and which have changed. Its methods run on the daemon's loop."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._counted: dict[int, Superblock] = {}  # by the kernel's address of each
        self._older: dict[DevNum, Superblock] = {}
        self._by_device: dict[DevNum, Superblock] = {}  # the newest of each device
        self._changed: dict[Superblock, None] = {}

    def all(self) -> Collection[Superblock]:
        """Return the superblocks that exist now."""
        return self._by_device.values()

    def take_changed(self) -> tuple[Superblock, ...]:
        """Return those that have appeared, changed or gone since the last call, in that order."""
        changed, self._changed = tuple(self._changed), {}
        return changed

    def mark_changed(self, block: Superblock) -> None:
        """Mark a superblock as having a change to report."""
        self._changed[block] = None

    def on_mounted(self, event: KernelEvent, mounter: Mounter) -> None:
        """Handle a successful mount. It may have joined an existing superblock."""
        known = self._counted.get(event.object)
        entry = self._tables.supers.get(event.object)
        since_ns = int(entry.since_ns) if entry is not None else event.at_ns
        if known is None or (entry is not None and known.since_ns != since_ns):
            self._add(event.object, Superblock(event.dev, since_ns, mounter))
        else:
            self.mark_changed(known)

    def on_gone(self, event: KernelEvent) -> Superblock | None:
        """Handle the end of a superblock's last use, and return that superblock if it is known."""
        block = self._counted.pop(event.object, None)
        if block is not None:
            self._end(block)
        return block

    def on_unmounted(self, dev: DevNum) -> None:
        """Handle the umount of one of perhaps several mount points.

        It may be the one that the caller named.
        """
        if dev in self._by_device:
            block = self._by_device[dev]
            block.former_target = block.former_target or block.mounter.target
            block.mounter = replace(block.mounter, target="")
            self.mark_changed(block)

    def _add(self, address: int, block: Superblock) -> None:
        """Add a superblock, and end the device's earlier one.

        A device has only one, whichever event comes first.
        """
        if address in self._counted:
            self._end(self._counted.pop(address))
        if block.dev in self._by_device:
            self._end(self._by_device[block.dev])
        self._counted[address] = self._by_device[block.dev] = block
        self.mark_changed(block)

    def _end(self, block: Superblock) -> None:
        if block.gone:
            return
        block.gone = True
        for some in (self._by_device, self._older):
            if some.get(block.dev) is block:
                del some[block.dev]
        self.mark_changed(block)

    async def resync(self) -> None:
        """Resynchronize with the kernel's table: at the start, and after events were lost."""
        in_kernel = await asyncio.to_thread(self._read)
        before = {address: block.since_ns for address, block in self._counted.items()}
        async for address in in_batches({address for address, _ in in_kernel.items() ^ before.items()}):
            entry, known = self._tables.supers.get(address), self._counted.get(address)  # events have gone on
            if known is not None and (entry is None or entry.since_ns != known.since_ns):
                self._end(self._counted.pop(address))
            if entry is not None and address not in self._counted:
                mounter = Mounter(fstype=from_bytes(abi.c_text(entry.fstype)))
                self._add(address, Superblock(DevNum.from_kernel(entry.dev), int(entry.since_ns), mounter))

    def _read(self) -> dict[int, int]:
        """Return the start time of each superblock in the kernel's table, by its address."""
        table = self._tables.supers
        entries = {int.from_bytes(key, "little"): table.get(key) for key in table.iter_keys()}
        return {address: int(entry.since_ns) for address, entry in entries.items() if entry is not None}

    def set_older(self, devices: Iterable[DevNum]) -> None:
        """Set the exact devices whose filesystems were mounted before enforcement began."""
        found = set(devices)
        for dev in self._older.keys() - found:
            self._end(self._older[dev])
        for dev in found - self._by_device.keys():
            self._older[dev] = self._by_device[dev] = Superblock(dev, 0)
            self.mark_changed(self._by_device[dev])
