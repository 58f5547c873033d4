# SPDX-License-Identifier: GPL-2.0-or-later
"""One daemon's way to the simulated disks, with commands that are slow or fail."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from enforcer.model.disks.resource import DevNum
from enforcer.storage import caches, read_only
from enforcer.storage.commands.sending import SgIo
from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.marks.reader import HEAD_BYTES
from enforcer.storage.usage.scan import Usage, WritingProcess
from tools.rig import disks
from tools.rig.array import TRANSITIONING, ScsiPath
from tools.rig.machine import naa, page83
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.kernel import Kernel
from tools.simulation.scheduler import sleep, world

FAULTS = ("slow-disks", "hung-disks", "bad-disks")
COMMANDS = ("sectors", "flush", "inquiry", "keys", "reserve")  # at which such a fault may aim
_SCSI = {b"\x12": "inquiry", b"\x5f": "reserve"}  # by operation code


class Disks(disks.Disks):
    """``changed()`` hears when the array admits other writers."""

    answers_inquiry = True

    def __init__(self, kernel: Kernel, changed: Callable[[], None]) -> None:
        super().__init__(kernel.host.root)
        self.mapper = kernel.block.mapper
        self._kernel = kernel
        self._block = kernel.block
        self._changed = changed
        self._own: list[Device] = []  # that this daemon has open

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        device = self._block.devices.get(dev)
        if device is None or device.whole.down:
            raise _error(errno.ENXIO if device else errno.ENOENT)
        if flags & os.O_EXCL and self._block.is_claimed(device):
            raise _error(errno.EBUSY)
        self._own.append(device)
        try:
            yield _Open(self, self._kernel, device, self._changed)
        finally:
            self._own.remove(device)

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        maps = (each for each in self._block.devices.values() if each.dev in self.mapper.names)
        self.mapper.opens = {each.dev: int(self._block.is_open(each)) for each in maps}
        yield self.mapper

    def resolve_path(self, tid: int, path: bytes) -> DevNum | None:
        return next((dev for dev, each in self._block.devices.items() if path == f"/dev/{each.name}".encode()), None)

    def inquiry(self, dev: DevNum, code: int) -> bytes:
        astray = self._block.devices[dev].astray if dev in self._block.devices and code == 0x83 else None
        return page83(naa(astray.name.removeprefix("wwn-0x"))) if astray else super().inquiry(dev, code)

    def is_live(self, dev: DevNum) -> bool:
        return dev in self._block.devices and self._kernel.gate.live(self._block.devices[dev])

    def is_open(self, dev: DevNum) -> bool | None:
        device = self._block.devices.get(dev)
        if device is None:
            return None
        return self._block.is_open(device) or any(device in (x, x.whole) for x in self._own)

    def scan_uses(self) -> dict[DevNum, Usage]:
        """A slow look shows its first moment, or a later one."""
        self._kernel.conditions.cue("look")
        takes_s = self._kernel.conditions.delay_s("slow-look")
        before_s = world.thread.process.dice.choice((0, takes_s / 2))
        sleep(before_s)
        found = defaultdict[DevNum, Usage](Usage)
        for file in self._block.files:
            if self._add_use(file, Usage()).describe():
                self._add_use(file, found[file.device.dev])._sources.append(partial(self._read_again, file))
        self._kernel.conditions.cue("seen")
        sleep(takes_s - before_s)
        return dict(found)

    def _read_again(self, file: File) -> Usage:
        return self._add_use(file, Usage()) if file in self._block.files else Usage()

    def _add_use(self, file: File, used: Usage) -> Usage:
        mounts = [mount for each in self._kernel.superblocks if file in each.files for mount in each.mounts]
        if mounts:
            used.mounted_at += [mount.target for mount in mounts]
            used.fstypes.add(file.holder)
        elif file.holder.startswith(("dm-", "md")):
            used.holders += (file.holder,)
        elif file.pid:
            used.writers.append(WritingProcess(file.pid, "dd"))
        elif file.exclusive:
            used.claimed = True
        return used


class _Open(OpenDisk):
    def __init__(self, access: Disks, kernel: Kernel, device: Device, changed: Callable[[], None]) -> None:
        super().__init__(-1)
        self._access = access
        self._block = kernel.block
        self._conditions = kernel.conditions
        self._on_command = kernel.on_command
        self._device = device
        self._changed = changed

    def _travel(self, command: str) -> Device:
        """Go one way between node and array, and return the path."""
        sleep(self._conditions.delay_s("slow-disks", command) / 2)
        while self._conditions.hit(("hung-disks",), command):
            sleep(0.25)
        is_io = command in ("sectors", "flush")
        was_held = False
        while is_io and (self._is_held_back() or (was_held and self._is_queued())):
            was_held = True
            sleep(0.25)
        dice = world.thread.process.dice
        paths = self._device.active_paths() or ([] if is_io else self._device.paths())
        if not paths or (self._conditions.hit(("bad-disks",), command) and dice.random() < 0.3):
            raise _error(errno.EIO)
        return paths[0]

    def _is_held_back(self) -> bool:
        """The kernel repeats its own I/O while the port is in transition."""
        return not self._device.active_paths() and any(x.port_state == TRANSITIONING for x in self._device.paths())

    def _is_queued(self) -> bool:
        """With queue_if_no_path, a map keeps the I/O that its last path has failed."""
        mapper = self._block.mapper
        return mapper.queues and self._device.dev in mapper.multipath and not self._device.active_paths()

    def read(self, offset: int, length: int) -> bytes:
        if (offset, length) == (0, HEAD_BYTES):
            self._on_command(self._device, "marks")
        self._conditions.cue("sectors")
        self._travel("sectors")
        lun = self._device.lun
        length = max(0, min(length, self._device.size * 512 - offset))
        data = lun.read(self._device.start * 512 + offset, length) if lun else bytes(length)
        self._travel("sectors")
        return data

    def list_partitions(self, within_s: float) -> str:
        lun = self._travel("sectors").lun
        return "".join(f"{n} {start} {size}\n" for n, (start, size) in enumerate(lun.partitions if lun else (), 1))

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        if request == caches.BLKFLSBUF:
            self._flush()
        elif request == read_only.BLKROSET and any(argument):
            self._on_command(self._device, "read-only")
        elif request == caches.BLKRRPART and not self._block.reread(self._travel("sectors")):
            raise _error(errno.EBUSY)
        elif request >> 8 == 0x22 and self._device.lun is not None:
            return self._scsi(request, argument)
        return self._access.ioctl(self._device.dev, request, argument)

    def _flush(self) -> None:
        """BLKFLSBUF reports no write error, and the pages are lost then."""
        self._on_command(self._device, "flush")
        self._conditions.cue("flush")
        for file in [x for x in self._block.files if x.device is self._device and x.dirty and x.writes]:
            with contextlib.suppress(OSError):
                self._travel("flush")
            file.writes = False
        self._device.outdated = False

    def _scsi(self, request: int, argument: Any) -> Any:
        command = _SCSI.get(ctypes.string_at(argument.cmdp, 1), "keys") if isinstance(argument, SgIo) else "reserve"
        self._conditions.cue(command)
        path = self._travel(command)
        if command == "inquiry" or path.lun is None:
            return self._access.ioctl(path.dev, request, argument)
        array = path.lun.array_of(path.login)
        before = dict(array.keys), array.type, array.holder
        result = ScsiPath(array, path.login).ioctl(request, argument)
        if before != (array.keys, array.type, array.holder):
            world.say("array", f"{path.lun.name} by {path.login}: type {array.type}, keys of {' '.join(array.keys)}")
            self._changed()
        self._travel(command)
        return result


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
