# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks at a local disk that nobody has asked about. It must neither wake the disk, nor wait in it."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from enforcer.model.files import cached_stat
from enforcer.model.resource import Device
from enforcer.storage import superblocks, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.nodes import number_of

#: Attributes in sysfs, and the values with which a device is left alone.
_LEFT_ALONE = (
    ("removable", "1"),  # the kernel notices another medium only when the mount opens it
    ("dm/suspended", "1"),
    ("md/array_state", "suspended"),
    ("device/power/runtime_status", "suspended"),
)


def holds_single(disks: DiskAccess, device: Device) -> bool:
    """True if the device holds a filesystem that names no other device. Not for an event loop.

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
    return superblocks.is_single(superblocks.read_device(disks, device.dev, 0, superblocks.HEAD_SIZE))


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
