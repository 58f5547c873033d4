# SPDX-License-Identifier: GPL-2.0-or-later
"""Shut filesystems down, so that their users get errors at once and no new I/O starts.

That alone silences nothing: committed blocks are written back by the flusher, and umount(2) writes a superblock
(fs/ext4/super.c). It is the orderly half of the cut, in whatever mount namespace the filesystem can be reached, and it
may hang. One that cannot be reached (an overlay's lower layer, a lazy umount) meets the cut of its disk.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from enforcer.linux import mountinfo

#: EXT4_IOC_SHUTDOWN, XFS_IOC_GOINGDOWN, F2FS_IOC_SHUTDOWN: _IOR('X', 125, __u32)
SHUTDOWN = 0x8004587D
#: EXT4_GOING_FLAGS_NOLOGFLUSH, XFS_FSOP_GOING_FLAGS_NOLOGFLUSH, F2FS_GOING_DOWN_NOSYNC: write nothing for it
NOLOGFLUSH = 2


def reachable_mounts(devs: Iterable[str], root: Path = Path("/")) -> Iterator[tuple[str, str]]:
    """Yield the device number ("8:1") and a path for each mount of these devices.

    All mount namespaces are searched, and paths lead through /proc/PID/root.

    One process per namespace and root directory. Never raises; /proc changes under our hands.
    """
    wanted, seen = set(devs), set()
    proc = str(root / "proc")  # pathlib would take most of the time, and the disks wait for this
    for process in (f"{proc}/{name}" for name in os.listdir(proc) if name.isdigit()):  # noqa: PTH208
        with contextlib.suppress(OSError):
            where = os.stat(f"{process}/ns/mnt").st_ino, os.readlink(f"{process}/root")  # noqa: PTH115, PTH116
            if where in seen:
                continue
            seen.add(where)
            for mount in mountinfo.read(Path(process, "mountinfo"), wanted):
                yield mount.dev, f"{process}/root{os.fsdecode(mount.target)}"


def shut_down(dev: str, path: str) -> bool:
    """Shut down the filesystem at ``path`` if it is the one on ``dev``.

    Return False if it is not, or has no such call. May hang with the disk. Raises OSError for the filesystem's errors.
    """
    with _open_on_device(dev, path) as descriptor:
        if descriptor is not None:
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", NOLOGFLUSH))
    return descriptor is not None


def sync(dev: str, path: str, syncfs: Callable[[int, str], None]) -> bool:
    """Write the filesystem at ``path`` out if it is the one on ``dev``; False if it is not. Raises OSError.

    The caller brings ``syncfs``, because it needs ctypes, which the revoker must not load.
    """
    with _open_on_device(dev, path) as descriptor:
        if descriptor is not None:
            syncfs(descriptor, path)
    return descriptor is not None


@contextlib.contextmanager
def _open_on_device(dev: str, path: str) -> Iterator[int | None]:
    """Open a directory. None if another filesystem is mounted over that of ``dev``."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        found = os.fstat(descriptor).st_dev
        yield descriptor if f"{os.major(found)}:{os.minor(found)}" == dev else None
    finally:
        os.close(descriptor)
