# SPDX-License-Identifier: GPL-2.0-or-later
"""Processes that use a filesystem or a device.

A file belongs to a filesystem if its mount does: /proc/PID/fdinfo has the id of the mount (fs/proc/fd.c), and ids are
unique on a machine (``mnt_id_ida`` in fs/namespace.c). Working directory, root and program are opened with O_PATH, and
their ids are read in the same way. /proc/PID/maps has the superblock's device (fs/proc/task_mmu.c). So names play no
part, and no filesystem is asked.

A mount that is in no table any more (``umount -l``) is told by the device of one of its files.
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
from enforcer.storage.in_time import InTime
from enforcer.storage.nodes import filesystem_of, number_of
from enforcer.umount.users.lookup import mount_id, read

_FLAGS = b"flags:\t"
_INODE = b"ino:\t"  # since Linux 5.14
_AT_ONCE = 64  # processes that one thread looks at
_WITHIN_S = 1.0  # without progress: a process that waits for a dead server may hold the lock of its own memory map


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a process may use, to be found. Ids of mounts are bytes, as fdinfo has them."""

    mounts: frozenset[bytes]
    known: frozenset[bytes]  # all that are in a table
    filesystems: frozenset[DevNum]
    devices: frozenset[DevNum] = frozenset()
    nodes_on: frozenset[bytes] = frozenset()  # mounts on which device nodes work
    sockets: frozenset[bytes] = frozenset()  # inodes of sockets that are bound to a name in the filesystem


@dataclass(slots=True)
class Process:
    """What one process uses."""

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
class Found:
    """What a look at all processes brought."""

    using: list[Process] = field(default_factory=list)
    hidden: int = 0  # processes that we may not look at
    late: int = 0  # those that did not answer in time


class Scan:
    """One look at many processes."""

    def __init__(self, wanted: Wanted, proc: Path = Path("/proc")) -> None:
        self._wanted, self._proc = wanted, str(proc)
        numbers = [f"{dev.major:02x}:{dev.minor:02x}" for dev in sorted(wanted.filesystems)]
        self._numbers = tuple(number.encode() for number in numbers)
        #: range, rights, offset, device, inode. A newline in a name is escaped there.
        self._mapped = re.compile(
            rf"^[0-9a-f]+-[0-9a-f]+ .{{4}} [0-9a-f]+ (?:{'|'.join(numbers)}) +([0-9]+)".encode(), re.M
        )
        self._unlisted: dict[bytes, DevNum | None] = {}  # mounts in no table, and their filesystems
        self._in_time = InTime(_WITHIN_S)

    def look(self, pids: Iterable[int]) -> Found:
        """Raises nothing: processes that end are left out."""
        found, pids = Found(), tuple(pids)
        for start in range(0, len(pids), _AT_ONCE):
            some = pids[start : start + _AT_ONCE]
            try:
                self._while_it_moves(some).add_to(found)
            except TimeoutError:
                for pid in some:
                    try:
                        self._while_it_moves((pid,)).add_to(found)
                    except TimeoutError:
                        found.late += 1
        return found

    def _while_it_moves(self, pids: tuple[int, ...]) -> _Part:
        """Raises TimeoutError. A process with many files takes long, but does not hang."""
        part = _Part([], 0)
        return self._in_time.ask(object(), partial(self._several, pids, part), lambda: part.moved_s)

    def _several(self, pids: Iterable[int], part: _Part) -> _Part:
        for pid in pids:
            part.moved()
            try:
                process = self._process(pid, part)
            except PermissionError:
                part.hidden += 1
            except OSError:
                continue  # it has ended
            else:
                if process.uses:
                    part.using.append(process)
        return part

    def _process(self, pid: int, part: _Part) -> Process:
        process, base = Process(pid), f"{self._proc}/{pid}"
        for name in os.listdir(f"{base}/fdinfo"):  # noqa: PTH208, for a thousand processes it counts
            part.moved()
            try:
                self._descriptor(process, f"{base}/fd/{name}", read(f"{base}/fdinfo/{name}"))
            except (FileNotFoundError, ValueError):
                continue  # closed meanwhile
        process.directory = self._lies_there(f"{base}/cwd")
        process.root = self._lies_there(f"{base}/root")
        process.program = self._lies_there(f"{base}/exe")
        maps = read(f"{base}/maps", part.moved)
        if any(number in maps for number in self._numbers):  # a quick look first: most processes map nothing of it
            process.mapped = len(set(self._mapped.findall(maps)))
        if process.uses:
            process.cgroup, process.comm = read(f"{base}/cgroup"), read(f"{base}/comm").removesuffix(b"\n")
        return process

    def _descriptor(self, process: Process, link: str, fdinfo: bytes) -> None:
        mount, wanted = mount_id(fdinfo), self._wanted
        if mount in wanted.mounts or (mount not in wanted.known and self._filesystem(mount, link)):
            if int(_value(fdinfo, _FLAGS), 8) & os.O_ACCMODE == os.O_RDONLY:
                process.reading += 1
            else:
                process.writing += 1
        elif wanted.sockets and mount not in wanted.known and _value(fdinfo, _INODE) in wanted.sockets:
            process.sockets += 1
        elif wanted.devices and mount in wanted.nodes_on and number_of(cached_stat(Path(link))) in wanted.devices:
            process.devices += 1

    def _lies_there(self, link: str) -> bool:
        try:
            fd = os.open(link, os.O_PATH | os.O_CLOEXEC)
        except FileNotFoundError:
            return False  # a kernel thread has no program
        try:
            mount = mount_id(read(f"/proc/self/fdinfo/{fd}"))
            return mount in self._wanted.mounts or (mount not in self._wanted.known and self._filesystem(mount, link))
        finally:
            os.close(fd)

    def _filesystem(self, mount: bytes, link: str) -> bool:
        """True if a mount that is in no table belongs to a wanted filesystem. One file of each such mount is asked."""
        if mount not in self._unlisted:
            self._unlisted[mount] = filesystem_of(cached_stat(Path(link)))
        return self._unlisted[mount] in self._wanted.filesystems


@dataclass(slots=True)
class _Part:
    using: list[Process]
    hidden: int
    moved_s: float = 0.0  # when its thread began the last step

    def moved(self) -> None:
        self.moved_s = time.monotonic()

    def add_to(self, found: Found) -> None:
        found.using += self.using
        found.hidden += self.hidden


def _value(fdinfo: bytes, key: bytes) -> bytes:
    at = fdinfo.find(key)
    return fdinfo[at + len(key) : fdinfo.index(b"\n", at)] if at >= 0 else b""
