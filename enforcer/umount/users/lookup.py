# SPDX-License-Identifier: GPL-2.0-or-later
"""Resolves paths from the kernel's cache alone.

``openat2`` with RESOLVE_CACHED (Linux 5.12, fs/namei.c) walks only through names that are in the cache. It fails with
EAGAIN where a disk or a server would have to be asked. With O_PATH the file itself is not opened either: no filesystem
and no driver sees it. So a dead file server on the way holds up nobody.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import select
import signal
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage.nodes import number_of

#: asm-generic/unistd.h, the same on every architecture that we support; include/uapi/linux/openat2.h
_OPENAT2, _AT_FDCWD, _RESOLVE_CACHED = 437, -100, 0x20
_OPEN_HOW = struct.Struct("=QQQ")  # flags, mode, resolve
_PLACE = struct.Struct("=iiII")  # errno, and what a Place has
_libc = ctypes.CDLL(None, use_errno=True)

_MNT_ID = b"mnt_id:\t"  # fs/proc/fd.c


@dataclass(frozen=True, slots=True)
class PathTarget:
    """The mount and the block device that a path leads to."""

    mount: int  # id, as in mountinfo
    device: DevNum | None  # that it stands for, if it is a block node


def look_up(path: bytes) -> PathTarget:
    """Follow a path, links too. Raises BlockingIOError if a disk or a server would have to be asked, or OSError."""
    with _opened(path) as fd:
        return PathTarget(mount_of(fd), number_of(cached_stat(fd)))


def real_path(path: bytes) -> bytes:
    """The path without links. Raises BlockingIOError if a disk or a server would have to be asked, or OSError."""
    with _opened(path) as fd:
        return os.fsencode(Path(f"/proc/self/fd/{fd}").readlink())


def look_up_on_disk(path: bytes, within_s: float) -> PathTarget:
    """Follow a path, and let a disk be read for it. Raises BlockingIOError if it does not answer in time, or OSError.

    A process of its own does it. One that waits for a disk cannot be ended, but we can leave it behind.
    """
    answer, theirs = os.pipe2(os.O_CLOEXEC)
    child = os.fork()
    if not child:
        try:
            os.write(theirs, _look_up_in_child(path))
        finally:
            os._exit(0)
    os.close(theirs)
    try:
        if not select.select([answer], [], [], within_s)[0]:
            os.kill(child, signal.SIGKILL)
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), os.fsdecode(path))
        data = os.read(answer, _PLACE.size)
        os.waitpid(child, os.WNOHANG)  # its end may take longer: it closes whatever we have open
    finally:
        os.close(answer)
    error, mount, major, minor = _PLACE.unpack(data)
    if error:
        raise OSError(error, os.strerror(error), os.fsdecode(path))
    return PathTarget(mount, DevNum(major, minor) if major else None)


def _look_up_in_child(path: bytes) -> bytes:
    try:
        fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
        device = number_of(cached_stat(fd)) or DevNum(0, 0)
        return _PLACE.pack(0, mount_of(fd), *device)
    except OSError as error:
        return _PLACE.pack(error.errno or errno.EIO, 0, 0, 0)


def mount_of(fd: int) -> int:
    """The id of the mount that an open file lies on. Raises OSError."""
    return int(mount_id(read(f"/proc/self/fdinfo/{fd}")))


def mount_id(fdinfo: bytes) -> bytes:
    """The id as it stands in an fdinfo file, b"-1" if it has none."""
    at = fdinfo.find(_MNT_ID)
    return fdinfo[at + len(_MNT_ID) : fdinfo.index(b"\n", at)] if at >= 0 else b"-1"


def read(path: str, on_progress: Callable[[], None] | None = None) -> bytes:
    """Read a file of /proc.

    ``on_progress`` is called after each piece. Raises OSError.
    """
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        pieces = []
        while more := os.read(fd, 1 << 14):  # a small buffer: memory for a large one is mapped for each read
            pieces.append(more)
            if on_progress is not None:
                on_progress()
        return b"".join(pieces)
    finally:
        os.close(fd)


@contextlib.contextmanager
def _opened(path: bytes) -> Iterator[int]:
    how = _OPEN_HOW.pack(os.O_PATH | os.O_CLOEXEC, 0, _RESOLVE_CACHED)
    fd = _libc.syscall(_OPENAT2, _AT_FDCWD, path, how, len(how))
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), os.fsdecode(path))
    try:
        yield fd
    finally:
        os.close(fd)
