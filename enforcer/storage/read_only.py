# SPDX-License-Identifier: GPL-2.0-or-later
"""The read-only flag of a block device, and the filesystems that obey it.

The block layer only warns about a write to a read-only device (bio_check_ro, block/blk-core.c). So the filesystem
itself must leave out journal replay, orphan cleanup and its records of errors. Mount options prove nothing of that.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from pathlib import Path

from enforcer.linux.files.small_file import content
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess

#: ext4_load_journal, ext4_orphan_cleanup and ext4_handle_error ask bdev_read_only(). XFS asks xfs_readonly_buftarg(),
#: and btrfs counts such a member as not writeable. The last three types cannot write at all.
OBEYING_FSTYPES = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "iso9660", "squashfs", "cramfs"})
BLKROSET = 0x125D  # include/uapi/linux/fs.h


def is_read_only(root: Path, dev: DevNum) -> bool:
    """Return True if the device or its whole disk is read-only; False if that cannot be read."""
    with suppress(OSError):
        return content(f"{root}/sys/dev/block/{dev}/ro").strip() == b"1"
    return False


def whole_disk(root: Path, dev: DevNum) -> DevNum | None:
    """Return the disk of a partition, or None for any other device. Raises OSError."""
    place = (root / "sys/dev/block" / str(dev)).resolve()
    if not (place / "partition").exists():
        return None
    return DevNum(*map(int, (place.parent / "dev").read_text().split(":")))


def set_read_only(disks: DiskAccess, dev: DevNum, *, read_only: bool = True) -> None:
    """Do what ``blockdev --setro`` or ``--setrw`` does. Raises OSError."""
    with disks.opened(dev) as disk:
        disk.ioctl(BLKROSET, struct.pack("=i", read_only))


def skips_journal(root: Path, name: str) -> bool:
    """Return True for an ext4 that is mounted with ``noload``.

    XFS and btrfs never make such a mount writable.
    """
    try:
        return not {"norecovery", "noload"}.isdisjoint((root / "proc/fs/ext4" / name / "options").read_text().split())
    except FileNotFoundError:
        return False
    except OSError:
        return True
