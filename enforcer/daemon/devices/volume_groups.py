# SPDX-License-Identifier: GPL-2.0-or-later
"""Read from a disk which LVM volume group it belongs to now.

The kernel knows it only while a volume of the group is active.
"""

from __future__ import annotations

import contextlib
import errno
import os
from functools import partial
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.identity import names
from enforcer.storage.marks import lvm
from enforcer.storage.marks.marks import DamagedMark
from enforcer.storage.marks.reader import HEAD_BYTES
from enforcer.storage.paths import open_live

LABEL_WAIT = WaitPolicy(2.0, step="the LVM label of {}")
_UNOPENABLE = frozenset({errno.ENOENT, errno.ENXIO, errno.ENODEV, errno.ENOMEDIUM})  # whoever opens it fails as well


async def group_of(disks: DiskAccess, dev: DevNum) -> str:
    """Return the name of the disk's group, or "" if LVM has nothing there that it could use.

    It raises OSError if the disk cannot be read in time.
    """
    return await disks.ask(LABEL_WAIT, dev, partial(_read, disks, dev))


def active_groups(root: Path) -> frozenset[str]:
    """Name the groups of which the kernel has a volume with a live table. Not for the loop."""
    found = set()
    for place in root.glob("sys/block/dm-*"):
        with contextlib.suppress(OSError):  # it has just gone
            name, uuid, size = (os.fsdecode((place / x).read_bytes().strip()) for x in ("dm/name", "dm/uuid", "size"))
            if size != "0" and names.lvm_uuid(uuid) and (parts := names.lvm_names(name)):
                found.add(parts[0])
    return frozenset(found)


def _read(disks: DiskAccess, dev: DevNum) -> str:
    try:
        with open_live(disks, dev) as disk:
            return lvm.volume_group(disk.read(0, HEAD_BYTES), disk.read)
    except DamagedMark:
        return ""
    except OSError as error:
        if error.errno in _UNOPENABLE:
            return ""
        raise
