# SPDX-License-Identifier: GPL-2.0-or-later
"""Files in memory in the place of disks, for whatever takes a ``DiskAccess``. A test can make them hang or fail."""

from __future__ import annotations

import contextlib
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

from lab_waiting import HANG_S

from enforcer.linux.descriptors import memfd_create
from enforcer.model.resource import DevNum
from enforcer.storage import caches, dmtable, read_only
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.superblocks import decode_dev
from enforcer.storage.vetoes.look import HEAD_BYTES

SIZE = 16 << 20  # bytes, all of them holes at first
SECTOR = 512
_TABLE_AT = 446  # in an MBR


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
        """The answer to an ioctl that the disk itself does not know (``lab_array.py``)."""


class LabDisks(DiskAccess):
    """``root``: where the made-up /sys and /proc are."""

    def __init__(self, root: Path = Path("/nonexistent")) -> None:
        super().__init__(root=root)
        self.done: list[tuple[Does, DevNum]] = []
        self.first: dict[tuple[Does, DevNum], Callable[[], object]] = {}  # what happens before it is done
        self.targets: dict[DevNum, Target] = {}
        self.linear: dict[DevNum, tuple[int, int]] = {}  # maps of one piece: where it begins, how long it is
        self.multipath: dict[DevNum, list[DevNum]] = {}  # maps, and their paths
        self.failed: set[DevNum] = set()  # paths that their map has given up
        self.opens: dict[DevNum, int] = {}  # maps, and how many times they are open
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
        self.write(dev, _TABLE_AT, struct.pack("<B3xB3xII", 0, kind, start, size).ljust(64, b"\0") + b"\x55\xaa")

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

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        yield _Mapper(self.linear, self.opens, self.multipath, self.failed)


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
            return struct.pack("=i", SECTOR)
        if request == caches.BLKFLSBUF:
            return self.disks.does(Does.DROP, self.dev)
        if request == read_only.BLKROSET:
            return self.disks.does(Does.SETRO if any(argument) else Does.SETRW, self.dev)
        if request == caches.BLKRRPART:
            return self.disks.does(Does.REREAD, self.dev)
        if (target := self.disks.targets.get(self.dev)) is not None:
            return target.ioctl(request, argument)
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))


class _Mapper(OpenDisk):
    """Device-mapper, which knows maps of one linear or multipath target (include/uapi/linux/dm-ioctl.h)."""

    def __init__(
        self,
        linear: dict[DevNum, tuple[int, int]],
        opens: dict[DevNum, int],
        multipath: dict[DevNum, list[DevNum]],
        failed: set[DevNum],
    ) -> None:
        super().__init__(-1)
        self.linear, self.opens, self.multipath = linear, opens, multipath
        self.failed = failed

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        dev = decode_dev(struct.unpack_from("=Q", argument, 40)[0])
        if request == dmtable.DM_DEV_STATUS and dev in self.opens:
            struct.pack_into("=i", argument, 24, self.opens[dev])  # open_count
            return 0
        if request == dmtable.DM_TABLE_STATUS and dev in self.multipath:
            struct.pack_into("=I", argument, 20, 1)
            paths = " ".join(map(str, self.multipath[dev])).encode()
            if not struct.unpack_from("=I", argument, 28)[0]:  # its status, and not its table
                paths = "".join(f"{x} {'F' if x in self.failed else 'A'} 0 " for x in self.multipath[dev]).encode()
            struct.pack_into("=QQiI16s200s", argument, 312, 0, SIZE // SECTOR, 0, 0, b"multipath", paths)
            return 0
        if request != dmtable.DM_TABLE_STATUS or dev not in self.linear:
            raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
        start, size = self.linear[dev]
        struct.pack_into("=I", argument, 20, 1)  # target_count
        struct.pack_into("=QQiI16s", argument, 312, 0, size, 0, 0, b"linear")
        argument[352:376] = f"8:0 {start}".encode().ljust(24, b"\0")
        return 0


def _close(files: dict[DevNum, int]) -> None:
    for fd in files.values():
        os.close(fd)
