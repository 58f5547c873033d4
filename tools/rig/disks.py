# SPDX-License-Identifier: GPL-2.0-or-later
"""Made-up disks, for whatever takes a ``DiskAccess``. No real disk is opened, whatever its number."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
import subprocess
import threading
import weakref
from collections.abc import Callable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import Any, Protocol

from enforcer.linux.descriptors import memfd_create
from enforcer.model.disks.resource import DevNum
from enforcer.storage import caches, read_only
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.marks.reader import HEAD_BYTES
from tools.rig import HANG_S, labels
from tools.rig.mapper import Mapper

SIZE = 16 << 20  # bytes, all of them holes at first
SECTOR = 512
_SG_IO = 0x2285  # include/scsi/sg.h
_INQUIRY = 0x12


class Does(Enum):
    """What somebody does to a disk."""

    CLAIM = auto()  # opens it exclusively
    COUNT = auto()  # opens it so that the kernel counts who has it open
    DROP = auto()  # writes back and drops what is cached
    TABLE = auto()  # reads the partition table
    LIST = auto()  # has another program read it
    REREAD = auto()  # has the kernel read the partition table
    MARKS = auto()  # reads what stands at its beginning
    SETRO = auto()  # sets its own read-only flag
    SETRW = auto()  # clears it
    READ = auto()  # reads anything else


class Target(Protocol):
    """What is behind a disk that knows reservations."""

    def ioctl(self, request: int, argument: Any) -> int:
        """The answer to an ioctl that the disk itself does not know (``array.py``)."""


class Disks(DiskAccess):
    """Disks that need no descriptor. Every number is a disk, which is empty behind its entry in ``heads``.

    ``root``: where the made-up /sys and /proc are.
    """

    answers_inquiry = False

    def __init__(self, root: Path) -> None:
        super().__init__(root=root)
        self.heads: dict[DevNum, bytes] = {}
        self.targets: dict[DevNum, Target] = {}
        self.mapper = Mapper()

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        yield _Disk(self, dev)

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        yield self.mapper

    def read(self, dev: DevNum, offset: int, length: int) -> bytes:
        """Answer a read of an open disk."""
        return self.heads.get(dev, b"")[offset : offset + length].ljust(length, b"\0")

    def ioctl(self, dev: DevNum, request: int, argument: Any) -> Any:
        """Answer an ioctl of an open disk."""
        if request == caches.BLKSSZGET:
            return struct.pack("=i", SECTOR)
        if request in (caches.BLKFLSBUF, caches.BLKRRPART, read_only.BLKROSET):
            return 0
        if self.answers_inquiry and request == _SG_IO:
            command, _, code = ctypes.string_at(argument.cmdp, 3)
            if command == _INQUIRY:
                page = self.inquiry(dev, code)[: argument.dxfer_len]
                ctypes.memmove(argument.dxferp, page, len(page))
                argument.resid = argument.dxfer_len - len(page)
                return 0
        if (target := self.targets.get(dev)) is not None:
            return target.ioctl(request, argument)
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))

    def inquiry(self, dev: DevNum, code: int) -> bytes:
        """Answer with the page of vital product data that sysfs has."""
        return (self.root / f"sys/dev/block/{dev}/device/vpd_pg{code:x}").read_bytes()


class _Disk(OpenDisk):
    def __init__(self, disks: Disks, dev: DevNum) -> None:
        super().__init__(-1)
        self._disks = disks
        self._dev = dev

    def read(self, offset: int, length: int) -> bytes:
        return self._disks.read(self._dev, offset, length)

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        return self._disks.ioctl(self._dev, request, argument)


class LabDisks(Disks):
    """Files in memory, which other programs can read too. A test sees each access, and can make it hang or fail."""

    def __init__(self, root: Path = Path("/nonexistent")) -> None:
        super().__init__(root)
        self.were_opened: list[DevNum] = []
        self.done: list[tuple[Does, DevNum]] = []
        self.first: dict[tuple[Does, DevNum], Callable[[], object]] = {}  # what happens before it is done
        self._files: dict[DevNum, int] = {}
        weakref.finalize(self, _close, self._files)

    # -- what a test makes of them -----------------------------------------------------------------------------------

    def there_are(self) -> list[DevNum]:
        return sorted(self._files)

    def write(self, dev: DevNum, at: int, data: bytes) -> None:
        """A disk that was not there is made."""
        if dev not in self._files:
            self._files[dev] = memfd_create(f"disk-{dev}")
            os.truncate(self._files[dev], SIZE)
        os.pwrite(self._files[dev], data, at)

    def load(self, dev: DevNum, image: Path) -> None:
        """A disk with the contents of a sparse file. Its holes stay holes, which cost nothing."""
        self.write(dev, 0, b"")
        subprocess.run(["cp", "--sparse=always", image, self.path(dev)], check=True)

    def peek(self, dev: DevNum, at: int, length: int) -> bytes:
        return os.pread(self._files[dev], length, at)

    def path(self, dev: DevNum) -> str:
        """For other programs."""
        return f"/proc/{os.getpid()}/fd/{self._files[dev]}"

    def cut(self, size: int) -> None:
        """All of them have so many bytes."""
        for fd in self._files.values():
            os.truncate(fd, size)

    def remove(self, dev: DevNum) -> None:
        os.close(self._files.pop(dev))

    def partition(self, dev: DevNum, start: int, size: int, kind: int = 0x83) -> None:
        """An MBR with one partition, in sectors."""
        self.write(dev, labels.MBR_AT, labels.mbr((start, size), kind=kind))

    def hang(self, what: Does, dev: DevNum) -> threading.Event:
        """Whoever does it waits in the kernel until the event is set."""
        answers = threading.Event()
        self.first[what, dev] = lambda: answers.wait(HANG_S)
        return answers

    def fail(self, what: Does, dev: DevNum, error: Exception | int = errno.EIO) -> None:
        raised = OSError(error, os.strerror(error)) if isinstance(error, int) else error

        def fails() -> None:
            raise raised

        self.first[what, dev] = fails

    def times(self, what: Does, dev: DevNum) -> int:
        return self.done.count((what, dev))

    # -- what the code under test asks for ---------------------------------------------------------------------------

    def does(self, what: Does, dev: DevNum) -> None:
        self.done.append((what, dev))
        self.first.get((what, dev), lambda: None)()

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        self.were_opened.append(dev)
        if dev not in self._files:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(dev))
        if flags & os.O_EXCL:
            self.does(Does.CLAIM, dev)
        fd = os.open(f"/proc/self/fd/{self._files[dev]}", os.O_RDONLY)
        disk = _LabDisk(self, dev, fd, direct=bool(flags & os.O_DIRECT))
        try:
            yield disk
            if not disk.asked and not flags & os.O_EXCL:
                self.does(Does.LIST, dev)
        finally:
            os.close(fd)


class _LabDisk(OpenDisk):
    def __init__(self, disks: LabDisks, dev: DevNum, fd: int, *, direct: bool) -> None:
        super().__init__(fd)
        self.disks, self.dev, self.direct = disks, dev, direct
        self.asked = self.asked_size = False

    def read(self, offset: int, length: int) -> bytes:
        self.asked = True
        if not self.asked_size:
            self.disks.does(Does.MARKS if (offset, length) == (0, HEAD_BYTES) else Does.READ, self.dev)
        return super().read(offset, length)

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        self.asked = True
        if request == caches.BLKSSZGET:
            self.asked_size = True
            self.disks.does(Does.TABLE if self.direct else Does.COUNT, self.dev)
        elif request == caches.BLKFLSBUF:
            self.disks.does(Does.DROP, self.dev)
        elif request == read_only.BLKROSET:
            self.disks.does(Does.SETRO if any(argument) else Does.SETRW, self.dev)
        elif request == caches.BLKRRPART:
            self.disks.does(Does.REREAD, self.dev)
        return self.disks.ioctl(self.dev, request, argument)


def _close(files: dict[DevNum, int]) -> None:
    for fd in files.values():
        os.close(fd)
