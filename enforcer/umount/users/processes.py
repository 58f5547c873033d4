# SPDX-License-Identifier: GPL-2.0-or-later
"""Processes that use a filesystem or a device.

A file belongs to a filesystem if its mount does: /proc/PID/fdinfo has the id of the mount (fs/proc/fd.c), and ids are
unique on a machine (``mnt_id_ida`` in fs/namespace.c). Working directory, root and program are opened with O_PATH, and
their ids are read in the same way. /proc/PID/maps has the superblock's device (fs/proc/task_mmu.c). So names play no
part, and no filesystem is asked.

A mount that is in no table any more (``umount -l``) is recognised by the device of one of its files.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage.nodes import filesystem_of, number_of
from enforcer.storage.timed_calls import TimedCalls
from enforcer.umount.users.lookup import mount_id, read

_FLAGS = b"flags:\t"
_INODE = b"ino:\t"  # since Linux 5.14
_BATCH_SIZE = 64  # processes that one thread scans
# Without progress: a process that waits for a dead server may hold the lock of its own memory map.
_STALL_TIMEOUT_S = 1.0


@dataclass(frozen=True, slots=True)
class ScanTarget:
    """The mounts, devices and sockets whose users a scan finds.

    Ids of mounts are bytes, as fdinfo has them.
    """

    mounts: frozenset[bytes]
    known: frozenset[bytes]  # all that are in a table
    filesystems: frozenset[DevNum]
    devices: frozenset[DevNum] = frozenset()
    nodes_on: frozenset[bytes] = frozenset()  # mounts on which device nodes work
    sockets: frozenset[bytes] = frozenset()  # inodes of sockets that are bound to a name in the filesystem


@dataclass(slots=True)
class ProcessUse:
    """The uses of one process."""

    pid: int
    reading: int = 0  # open files that are not open for writing
    writing: int = 0
    sockets: int = 0
    mapped: int = 0  # files
    directory: bool = False
    root: bool = False
    program: bool = False
    devices: int = 0  # descriptors of a block device itself
    cgroup: bytes = b""
    comm: bytes = b""

    @property
    def uses(self) -> bool:
        return bool(
            self.reading
            or self.writing
            or self.sockets
            or self.mapped
            or self.directory
            or self.root
            or self.program
            or self.devices
        )


@dataclass(slots=True)
class ProcessScanResult:
    """The result of a scan of processes."""

    using: list[ProcessUse] = field(default_factory=list)
    hidden: int = 0  # processes that we may not inspect
    late: int = 0  # those that did not answer in time


class ProcessScanner:
    """Scans many processes for the uses of one target."""

    def __init__(self, wanted: ScanTarget, proc: Path = Path("/proc")) -> None:
        self._wanted, self._proc = wanted, str(proc)
        numbers = [f"{dev.major:02x}:{dev.minor:02x}" for dev in sorted(wanted.filesystems)]
        self._numbers = tuple(number.encode() for number in numbers)
        #: range, rights, offset, device, inode. A newline in a name is escaped there.
        self._mapped = re.compile(
            rf"^[0-9a-f]+-[0-9a-f]+ .{{4}} [0-9a-f]+ (?:{'|'.join(numbers)}) +([0-9]+)".encode(), re.M
        )
        self._unlisted: dict[bytes, DevNum | None] = {}  # mounts in no table, and their filesystems
        self._in_time = TimedCalls(_STALL_TIMEOUT_S)

    def scan(self, pids: Iterable[int]) -> ProcessScanResult:
        """Scan these processes.

        Raises nothing: processes that end are left out.
        """
        found, pids = ProcessScanResult(), tuple(pids)
        for start in range(0, len(pids), _BATCH_SIZE):
            some = pids[start : start + _BATCH_SIZE]
            try:
                self._scan_with_timeout(some).add_to(found)
            except TimeoutError:
                for pid in some:
                    try:
                        self._scan_with_timeout((pid,)).add_to(found)
                    except TimeoutError:
                        found.late += 1
        return found

    def _scan_with_timeout(self, pids: tuple[int, ...]) -> _ScanBatch:
        """Scan a batch, and raise TimeoutError if that stalls.

        A process with many files takes long, but does not hang.
        """
        part = _ScanBatch([], 0)
        return self._in_time.call(object(), partial(self._scan_batch, pids, part), lambda: part.progress_s)

    def _scan_batch(self, pids: Iterable[int], part: _ScanBatch) -> _ScanBatch:
        for pid in pids:
            part.note_progress()
            try:
                process = self._scan_process(pid, part)
            except PermissionError:
                part.hidden += 1
            except OSError:
                continue  # it has ended
            else:
                if process.uses:
                    part.using.append(process)
        return part

    def _scan_process(self, pid: int, part: _ScanBatch) -> ProcessUse:
        process, base = ProcessUse(pid), f"{self._proc}/{pid}"
        for name in os.listdir(f"{base}/fdinfo"):  # noqa: PTH208, for a thousand processes it counts
            part.note_progress()
            try:
                self._count_descriptor(process, f"{base}/fd/{name}", read(f"{base}/fdinfo/{name}"))
            except (FileNotFoundError, ValueError):
                continue  # closed meanwhile
        process.directory = self._is_on_target(f"{base}/cwd")
        process.root = self._is_on_target(f"{base}/root")
        process.program = self._is_on_target(f"{base}/exe")
        maps = read(f"{base}/maps", part.note_progress)
        if any(number in maps for number in self._numbers):  # a quick check first: most processes map nothing of it
            process.mapped = len(set(self._mapped.findall(maps)))
        if process.uses:
            process.cgroup, process.comm = read(f"{base}/cgroup"), read(f"{base}/comm").removesuffix(b"\n")
        return process

    def _count_descriptor(self, process: ProcessUse, link: str, fdinfo: bytes) -> None:
        mount, wanted = mount_id(fdinfo), self._wanted
        if mount in wanted.mounts or (mount not in wanted.known and self._is_unlisted_target(mount, link)):
            if int(_value(fdinfo, _FLAGS), 8) & os.O_ACCMODE == os.O_RDONLY:
                process.reading += 1
            else:
                process.writing += 1
        elif wanted.sockets and mount not in wanted.known and _value(fdinfo, _INODE) in wanted.sockets:
            process.sockets += 1
        elif wanted.devices and mount in wanted.nodes_on and number_of(cached_stat(Path(link))) in wanted.devices:
            process.devices += 1

    def _is_on_target(self, link: str) -> bool:
        try:
            fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
        except FileNotFoundError:
            return False  # a kernel thread has no program
        try:
            mount = mount_id(read(f"/proc/self/fdinfo/{fd}"))
            return mount in self._wanted.mounts or (
                mount not in self._wanted.known and self._is_unlisted_target(mount, link)
            )
        finally:
            os.close(fd)

    def _is_unlisted_target(self, mount: bytes, link: str) -> bool:
        """True if a mount that is in no table belongs to a wanted filesystem. One file of each such mount is asked."""
        if mount not in self._unlisted:
            self._unlisted[mount] = filesystem_of(cached_stat(Path(link)))
        return self._unlisted[mount] in self._wanted.filesystems


@dataclass(slots=True)
class _ScanBatch:
    using: list[ProcessUse]
    hidden: int
    progress_s: float = 0.0  # when its thread began the last step

    def note_progress(self) -> None:
        self.progress_s = time.monotonic()

    def add_to(self, found: ProcessScanResult) -> None:
        found.using += self.using
        found.hidden += self.hidden


def _value(fdinfo: bytes, key: bytes) -> bytes:
    at = fdinfo.find(key)
    return fdinfo[at + len(key) : fdinfo.index(b"\n", at)] if at >= 0 else b""
