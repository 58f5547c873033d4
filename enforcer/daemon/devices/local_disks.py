# SPDX-License-Identifier: GPL-2.0-or-later
"""List in the kernel the local disks with a single-device filesystem, so their mounts need not wait.

The kernel counts the changes of each device: a writer comes or goes, the number is given out again, a loop device gets
another file. An entry names all devices through which its disk can be written, and has the sum of their counts from
before the read. It is void as soon as that sum differs (``bpf/local.h``), so no write can slip in behind the read.

A device is read once after each change, after a quiet moment, and through the whole disk below it (``local_media.py``
says why). Where that is impossible, it is read while its next mount waits, because that is about to open it anyway. The
entries outlast the daemon, so a restart reads nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable, Iterable
from functools import partial

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.kernel import abi
from enforcer.kernel.events import KernelEvent
from enforcer.kernel.libbpf import KernelError
from enforcer.kernel.tables import Tables, U32Value
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.filesystems import local_media
from enforcer.util.index import GroupIndex

log = logging.getLogger(__name__)
_QUIET_S = 1.0
_READ_WAIT = WaitPolicy(2.0)  # then the next disk is read; the mounts of this one ask
_Kind = abi.EventKind
_CHANGE_EVENTS = frozenset({_Kind.USE_BEGIN, _Kind.USE_END, _Kind.DEVICE_ADDED, _Kind.DEVICE_CHANGED})


class LocalDisks:
    """Keeps the tables ``locals`` and ``local_names`` for the devices that the guard's table calls local."""

    def __init__(self, table: GuardTable, devices: Catalogue, tables: Tables, disks: DiskAccess) -> None:
        self._table = table
        self._devices = devices
        self._tables = tables
        self._disks = disks
        self._touched = GroupIndex[DevNum, DevNum]()  # a device -> the local disks that can be written through it
        self._due: dict[DevNum, bytes] = {}  # -> its entry as it would have been in the round before
        self._names: dict[DevNum, set[bytes]] = {}
        self._wake = asyncio.Event()
        table.on_local = self._on_changed

    def on_event(self, event: KernelEvent) -> None:
        """Schedule a read of the disks that an event may affect. So a mount also retries a failed read."""
        if event.kind in _CHANGE_EVENTS:
            self._schedule(self._touched.items_in(event.dev))

    def _on_changed(self, dev: DevNum) -> None:
        """Invalidate the entries that a changed device affects.

        The device has another description, or is not local any more: it may be a map that gets another table.
        """
        concerned = (dev, *self._touched.items_in(dev))
        for each in concerned:
            self._tables.locals.delete(each.to_kernel())
        self._set_paths(dev, ())
        self._schedule(concerned)

    def _schedule(self, devices: Iterable[DevNum]) -> None:
        for dev in devices:
            self._due.setdefault(dev, b"")
            self._wake.set()

    async def run(self) -> None:
        """Read the disks that have changed, one at a time, forever."""
        self._drop_leftovers()
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self.run_once()
            except Exception:
                log.exception("local disks could not be read; their mounts ask")
            await asyncio.sleep(_QUIET_S)

    def _drop_leftovers(self) -> None:
        """Drop what an earlier daemon has left of disks that are not local now. All names are found again."""
        for key in list(self._tables.locals.iter_keys()):
            number = int.from_bytes(key, "little")
            if DevNum.from_kernel(number) not in self._table.local:
                self._tables.locals.delete(number)
        for key in list(self._tables.local_names.iter_keys()):
            self._tables.local_names.delete(key)
        self._schedule(self._table.local)

    async def run_once(self) -> None:
        """Read each disk that is due, if nothing has changed it since the previous round."""
        for dev in list(self._due):
            await asyncio.sleep(0)
            before = self._due.pop(dev)
            device = self._table.local.get(dev)
            if device is None:
                self._touched.drop(dev)
                continue
            entry = self._entry(device)
            if entry is None:
                continue
            if (existing := self._valid_entry(dev, entry)) is not None:
                if existing.single and dev not in self._names:
                    await self._write_entry(device, existing)
            elif before == bytes(entry):
                await self._write_entry(device, entry, partial(self._read, device, for_mount=False))
            else:
                self._due[dev] = bytes(entry)
                self._wake.set()

    async def before_mount(self, dev: DevNum) -> None:
        """Read a local device that no round can read, so that its later mounts need not wait."""
        device = self._table.local.get(dev)
        entry = self._entry(device) if device is not None and device.start is None else None
        if device is not None and entry is not None and self._valid_entry(dev, entry) is None:
            with request_clock.own_timeouts():  # the mount goes on without the answer
                await self._write_entry(device, entry, partial(self._read, device, for_mount=True))

    def _valid_entry(self, dev: DevNum, now: abi.LocalDiskEntry) -> abi.LocalDiskEntry | None:
        """Return the kernel's entry of a device, unless something has changed since it was read."""
        existing = self._tables.locals.get(dev.to_kernel())
        same = existing is not None and (existing.changes, [*existing.touching]) == (now.changes, [*now.touching])
        return existing if same else None

    def _read(self, device: Device, *, for_mount: bool) -> bool | None:
        """Return the result of ``has_single_device_fs``.

        It is None if the device is left to the other occasion: a round, or a mount.
        """
        place = local_media.locate_on_disk(self._disks, device, self._device)
        return local_media.has_single_device_fs(self._disks, device, place) if (place is None) is for_mount else None

    def _device(self, dev: DevNum) -> Device | None:
        known = self._devices.known.get(dev)
        return known.device if known else None

    def _entry(self, device: Device) -> abi.LocalDiskEntry | None:
        """Build the entry of a disk before its read.

        It is None while a program may write to the disk, or if it lies on too many devices.
        """
        touching = sorted({device.dev, *device.below, *self._overlapping(device)})
        self._touched.put(device.dev, touching)
        if len(touching) > abi.TOUCHING:
            return None
        counts = [self._tables.changes.get(dev.to_kernel()) or abi.ChangeCounts() for dev in touching]
        if any(each.programs > 0 for each in counts):
            return None
        entry = abi.LocalDiskEntry(changes=sum(each.count for each in counts))
        entry.touching[: len(touching)] = [dev.to_kernel() for dev in touching]
        return entry

    def _overlapping(self, device: Device) -> list[DevNum]:
        """The partitions of the same disk that have sectors in common with the device."""
        if device.start is None:
            return []
        parts = (part for whole in (device.dev, *device.below) for part in self._devices.above(whole))
        begin = device.start * 512
        return [
            part.dev
            for part in parts
            if part.start is not None and -part.size_bytes < part.start * 512 - begin < device.size_bytes
        ]

    async def _write_entry(
        self, device: Device, entry: abi.LocalDiskEntry, read: Callable[[], bool | None] | None = None
    ) -> None:
        """Write the entry and the names. A disk that cannot be read now gets neither."""
        dev = device.dev
        with contextlib.suppress(OSError, KernelError):  # TimeoutError too, and a table that is full
            if read:
                if (single := await self._disks.ask(_READ_WAIT, dev, read)) is None:
                    return
                entry.single = single
            names = await asyncio.to_thread(local_media.device_paths, self._disks.root, device) if entry.single else []
            if self._table.local.get(dev) is device:
                self._tables.locals.put(dev.to_kernel(), entry)
                self._set_paths(dev, map(os.fsencode, names))

    def _set_paths(self, dev: DevNum, paths: Iterable[bytes]) -> None:
        """Give the device these paths and no others. Raises KernelError."""
        table = self._tables.local_names
        # The kernel cuts a longer source to one byte less than the key, so no name may be that long.
        keys = {path.ljust(abi.SOURCE_BYTES, b"\0") for path in paths if len(path) < abi.SOURCE_BYTES - 1}
        for key in self._names.pop(dev, set()) - keys:
            if (existing := table.get(key)) is not None and existing.value == dev.to_kernel():
                table.delete(key)
        if keys:
            self._names[dev] = keys
        for key in keys:
            table.put(key, U32Value(dev.to_kernel()))
