# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether a device is open or claimed, by opening it."""

from __future__ import annotations

import errno
import os

from enforcer.model.disks.resource import DevNum
from enforcer.storage.caches import BLKSSZGET
from enforcer.storage.disk_access import DiskAccess


def probe_exclusive(disks: DiskAccess, dev: DevNum) -> bool | None:
    """Return True if something on this node claims the device, False if not, None if unknown.

    ``open(O_RDONLY | O_EXCL)`` fails with EBUSY if a filesystem, swap or a stacking driver has claimed the device, its
    disk or one of its partitions (bd_may_claim in block/bdev.c). While the probe is open, for microseconds, it is a
    claim itself: a mount at that moment would get EBUSY. A device without medium or driver is not claimed. Never
    raises.
    """
    try:
        with disks.opened(dev, os.O_RDONLY | os.O_EXCL):
            return False
    except OSError as error:
        if error.errno == errno.EBUSY:
            return True
        if error.errno in (errno.ENXIO, errno.ENODEV, errno.ENOMEDIUM):
            return False
        return None


def refresh_open_count(disks: DiskAccess, dev: DevNum) -> None:
    """Make the kernel programs record how many openers the device has.

    It opens the device for reading and asks for its block size (BLKSSZGET), which is harmless. Raises OSError.
    """
    with disks.opened(dev) as disk:
        disk.ioctl(BLKSSZGET, bytes(4))
