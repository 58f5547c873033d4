# SPDX-License-Identifier: GPL-2.0-or-later
"""The mounted btrfs filesystems that have several devices, as the kernel lists them (fs/btrfs/sysfs.c)."""

from __future__ import annotations

from pathlib import Path
from uuid import UUID

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs


def members(root: Path) -> dict[Pool, dict[str, DevNum | None]]:
    """List the open members of each by name. One whose disk has vanished has no number. Raises Unreadable.

    ``devinfo`` also counts the members that were missing at the mount. No read waits for a disk or for the filesystem.
    """
    found = {}
    for fsid in sysfs.children(f"{root}/sys/fs/btrfs"):
        directory = f"{root}/sys/fs/btrfs/{fsid}"
        names = sysfs.children(f"{directory}/devices")
        if len(names) > 1 or len(sysfs.children(f"{directory}/devinfo")) > 1:
            pool = Pool(PoolKind.BTRFS, fsid.replace("-", ""))
            found[pool] = {name: sysfs.read_dev(f"{directory}/devices/{name}") for name in names}
    return found


def is_mounted(root: Path, pool: Pool) -> bool:
    """Return True if the kernel lists a btrfs, also one that has a single device by now.

    Raises Unreadable.
    """
    return bool(sysfs.children(f"{root}/sys/fs/btrfs/{UUID(pool.id)}/devices"))


def has_all_members(root: Path, pool: Pool) -> bool:
    """Return True if a mounted btrfs has opened each of its devices. Raises Unreadable."""
    directory = f"{root}/sys/fs/btrfs/{UUID(pool.id)}"
    return len(sysfs.children(f"{directory}/devices")) >= len(sysfs.children(f"{directory}/devinfo")) > 0
