# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads a local disk that nobody has asked about, without waking it or waiting for it.

Nor may it open what a command could be removing. Even an open for reading makes the removal of a map, an array or a
partition fail, and delays that of a loop device. The open of a whole disk disturbs nothing.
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


def locate_on_disk(
    disks: DiskAccess, device: Device, known: Callable[[DevNum], Device | None]
) -> tuple[DevNum, int] | None:
    """Find the whole disk that holds a device's first sectors unchanged, and their byte offset.

    Only partitions and linear maps lead to one. No device is opened. Raises OSError.
    """
    if device.start is not None:
        return (device.dev, *device.below)[-1], device.start * 512
    first = dmtable.targets_of(disks, device.dev)[:1] if device.name.startswith("dm-") else ()
    start, sectors = dmtable.linear_range(first) or (0, 0)
    if sectors * 512 < superblocks.HEAD_SIZE:
        return None
    number = dmtable.split_args(first[0].params)[0].decode()
    lower = next((known(dev) for dev in device.below if str(dev) == number), None)
    location = locate_on_disk(disks, lower, known) if lower else None
    return (location[0], location[1] + start * 512) if location else None


def has_single_device_fs(disks: DiskAccess, device: Device, location: tuple[DevNum, int] | None = None) -> bool:
    """Return True if the device holds a filesystem that names no other device.

    Not for an event loop. With a ``location`` from :func:`locate_on_disk`, the device itself is not opened. Raises
    OSError, also if the device should not be read now.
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
    return superblocks.is_single_device_fs(
        superblocks.read_device(disks, *(location or (device.dev, 0)), superblocks.HEAD_SIZE)
    )


def device_paths(root: Path, device: Device) -> list[str]:
    """List the paths in /dev by which a mount may name the device.

    They are the kernel's, device-mapper's, and the links of udev.
    """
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
