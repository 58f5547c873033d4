# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks at a local disk that nobody has asked about. It must neither wake the disk, nor wait in it.

Nor may it open what a command could be removing. Even an open for reading makes the removal of a map, an array or a
partition fail, and puts off that of a loop device. Nothing minds the open of a whole disk.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import dmtable, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems import superblocks
from enforcer.storage.nodes import number_of

#: Attributes in sysfs, and the values with which a device is left alone.
_LEFT_ALONE = (
    ("removable", "1"),  # the kernel notices another medium only when the mount opens it
    ("dm/suspended", "1"),
    ("md/array_state", "suspended"),
    ("device/power/runtime_status", "suspended"),
)


def place_on_disk(
    disks: DiskAccess, device: Device, known: Callable[[DevNum], Device | None]
) -> tuple[DevNum, int] | None:
    """Find the whole disk that holds the first sectors of a device as they are, and their offset there in bytes.

    Only partitions and linear maps lead to one. No device is opened. Raises OSError.
    """
    if device.start is not None:
        return (device.dev, *device.below)[-1], device.start * 512
    first = dmtable.targets_of(disks, device.dev)[:1] if device.name.startswith("dm-") else ()
    start, sectors = dmtable.place(first) or (0, 0)
    if sectors * 512 < superblocks.HEAD_SIZE:
        return None
    number = dmtable.split_args(first[0].params)[0].decode()
    lower = next((known(dev) for dev in device.below if str(dev) == number), None)
    place = place_on_disk(disks, lower, known) if lower else None
    return (place[0], place[1] + start * 512) if place else None


def holds_single(disks: DiskAccess, device: Device, place: tuple[DevNum, int] | None = None) -> bool:
    """True if the device holds a filesystem that names no other device. Not for an event loop.

    With a ``place`` from :func:`place_on_disk`, the device itself is not opened.
    Raises OSError, also if the device should not be read now.
    """
    try:
        if sysfs.children(f"{sysfs.link_of(disks.root, device.dev)}/holders"):
            return False  # it is a part of something else, and the end of that is a change
        for dev in (device.dev, *device.below):
            for name, value in _LEFT_ALONE:
                if sysfs.read_text(f"{sysfs.link_of(disks.root, dev)}/{name}") == value:
                    raise OSError(errno.EAGAIN, f"{name} is {value}", str(dev))
    except sysfs.Unreadable as error:
        raise OSError(errno.EIO, str(error)) from error
    return superblocks.is_single(superblocks.read_device(disks, *(place or (device.dev, 0)), superblocks.HEAD_SIZE))


def paths(root: Path, device: Device) -> list[str]:
    """The paths in /dev by which a mount may name the device: the kernel's, device-mapper's, and the links of udev."""
    names = {f"/dev/{device.name.replace('!', '/')}", *(name for name in device.aliases if name.startswith("/dev/"))}
    with contextlib.suppress(OSError):  # a node without udev
        lines = (root / f"run/udev/data/b{device.dev}").read_bytes().splitlines()
        names.update(f"/dev/{os.fsdecode(line[2:])}" for line in lines if line.startswith(b"S:"))
    found = []
    for name in sorted(names):
        with contextlib.suppress(OSError):
            if number_of(cached_stat(f"{root}{name}")) == device.dev:
                found.append(name)
    return found
