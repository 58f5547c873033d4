# SPDX-License-Identifier: GPL-2.0-or-later
"""Which LVM volume group a disk belongs to, as the disk itself says at this moment.

The kernel knows it only while a volume of the group is active.
"""

from __future__ import annotations

import errno
from functools import partial

from enforcer.model.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.paths import readable
from enforcer.storage.vetoes import lvm
from enforcer.storage.vetoes.look import HEAD_BYTES
from enforcer.storage.vetoes.marks import Damaged

LABEL = Patience(2.0, step="the LVM label of {}")
_NOBODY_CAN = frozenset({errno.ENOENT, errno.ENXIO, errno.ENODEV, errno.ENOMEDIUM})  # whoever opens it fails as well


async def group_of(disks: DiskAccess, dev: DevNum) -> str:
    """Its name, or "" if LVM has nothing there that it could use. Raises OSError if the disk cannot be read in time."""
    return await disks.ask(LABEL, dev, partial(_read, disks, dev))


def _read(disks: DiskAccess, dev: DevNum) -> str:
    try:
        with readable(disks, dev) as disk:
            return lvm.volume_group(disk.read(0, HEAD_BYTES), disk.read)
    except Damaged:
        return ""
    except OSError as error:
        if error.errno in _NOBODY_CAN:
            return ""
        raise
