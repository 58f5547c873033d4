# SPDX-License-Identifier: GPL-2.0-or-later
"""Resolves a source path as the task that gave it would.

``/dev/sdb`` in a container is not our ``/dev/sdb``. The string is resolved in the caller's own root and mount
namespace, through ``/proc/<tid>/root``, and with openat2(2) and RESOLVE_IN_ROOT, so that an absolute symbolic link or a
``..`` ends in the caller's root and not in ours (Linux 5.6). O_PATH opens nothing: no device is touched, no automount
at the end of the path is triggered. Automounts and dead servers *on the way* could make us wait, so the lookup is first
tried with RESOLVE_CACHED (Linux 5.12), which never does. Whoever asks decides whether to wait after that, and for how
long.

The answer is a hint for rules and for taking leases early. The caller can change the path afterwards; the guard in the
kernel judges the exact device number again.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts
from enforcer.storage.nodes import number_of

_SYS_OPENAT2 = 437  # the same on every architecture but alpha (include/uapi/asm-generic/unistd.h)

#: include/uapi/linux/openat2.h
RESOLVE_NO_MAGICLINKS = 0x02
RESOLVE_BENEATH = 0x08
RESOLVE_IN_ROOT = 0x10
RESOLVE_CACHED = 0x20

_PATH_MAX = 4096


class _OpenHow(ctypes.Structure):
    _fields_ = (("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64))


_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def resolve(tid: int, source: bytes, *, proc: Path = Path("/proc"), may_wait: bool = True) -> DevNum | None:
    """Return the block device that ``source`` names for task ``tid``, or None if we see none.

    With ``may_wait`` false only what the kernel has cached is read. Raises BlockingIOError if that is not enough,
    and nothing else.
    """
    if not source or len(source) >= _PATH_MAX or b"\0" in source:
        return None
    try:
        fd = _open(f"{proc}/{tid}", source, may_wait)
    except BlockingIOError:
        if not may_wait:
            raise
        return None
    except OSError:
        return None
    try:
        return number_of(cached_stat(fd))
    except OSError:
        return None
    finally:
        os.close(fd)


def read_file(tid: int, source: bytes, max_bytes: int, *, proc: Path = Path("/proc")) -> bytes:
    """Read the first ``max_bytes`` of the regular file that ``source`` names for task ``tid``.

    Raises OSError.
    """
    fd = _open(f"{proc}/{tid}", source, True)
    try:
        if not stat.S_ISREG(cached_stat(fd).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", source)
        with Path(f"/proc/self/fd/{fd}").open("rb") as file:
            return file.read(max_bytes)
    finally:
        os.close(fd)


def filesystem_containing(tid: int, source: bytes, *, proc: Path = Path("/proc")) -> DevNum | None:
    """Return the filesystem on which ``source`` lies for task ``tid``, judged by the text.

    No filesystem is touched.
    """
    task = proc / str(tid)
    try:
        where = source if source.startswith(b"/") else os.fsencode((task / "cwd").readlink()) + b"/" + source
    except OSError:
        return None
    mount = mounts.mount_containing(mounts.read(task / "mountinfo"), os.path.normpath(where))
    return mount.dev if mount is not None else None


def openat2(dirfd: int, path: bytes, flags: int, resolve: int) -> int:
    """Call openat2(2), and return a descriptor. Raises OSError."""
    how = _OpenHow(flags | os.O_CLOEXEC, 0, resolve)
    fd: int = _libc.syscall(
        ctypes.c_long(_SYS_OPENAT2),
        ctypes.c_int(dirfd),
        ctypes.c_char_p(path),
        ctypes.byref(how),
        ctypes.c_size_t(ctypes.sizeof(how)),
    )
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    return fd


def _open(place: str, source: bytes, may_wait: bool) -> int:
    if source.startswith(b"/"):
        return _lookup(f"{place}/root", source, RESOLVE_IN_ROOT, may_wait)
    task = Path(place)
    try:
        return _lookup(task / "cwd", source, RESOLVE_BENEATH, may_wait)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    # It leaves the working directory, by ".." or an absolute link, so the caller's root is needed as a limit.
    return _lookup(task / "root", _path_of_cwd(task, may_wait) + b"/" + source, RESOLVE_IN_ROOT, may_wait)


def _path_of_cwd(task: Path, may_wait: bool) -> bytes:
    """Return the working directory as a verified path in the caller's root. Raises OSError."""
    root, cwd = (os.fsencode((task / name).readlink()) for name in ("root", "cwd"))
    root = root.rstrip(b"/")
    if cwd != root and not cwd.startswith(root + b"/"):
        raise OSError(errno.EXDEV, "the working directory is outside of the root", cwd)
    path = cwd[len(root) :] or b"/"
    fd = _lookup(task / "root", path, RESOLVE_IN_ROOT, may_wait)
    try:
        if not os.path.samestat(cached_stat(fd), cached_stat(task / "cwd")):
            raise OSError(errno.ESTALE, "the working directory has another path", cwd)
    finally:
        os.close(fd)
    return path


def _lookup(directory: Path | str, path: bytes, resolve: int, may_wait: bool) -> int:
    dirfd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            return openat2(dirfd, path, os.O_PATH, resolve | RESOLVE_NO_MAGICLINKS | RESOLVE_CACHED)
        except OSError as error:
            # EINVAL: a kernel before 5.12 does not know the flag. EAGAIN: not in the cache.
            if error.errno not in (errno.EAGAIN, errno.EINVAL) or not may_wait:
                raise
        return openat2(dirfd, path, os.O_PATH, resolve | RESOLVE_NO_MAGICLINKS)
    finally:
        os.close(dirfd)
