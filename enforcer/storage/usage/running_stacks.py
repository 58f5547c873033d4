# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds what runs on a device and keeps its metadata in memory, and identifies that run.

A device number proves nothing, because the next run may get it. But each run has entries in sysfs of its own: a stacked
driver links its members in ``slaves``, and most filesystems have a directory in /sys/fs. No inode number of sysfs is
used twice in a boot (__kernfs_new_node, fs/kernfs/dir.c). So these *signs* need neither the gate nor a daemon.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import map_name, volume_name
from enforcer.storage import dmtable, mounts, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems.clusterfs import is_mounted_shared
from enforcer.storage.pools import md
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.storage.usage.mount_points import mount_points
from enforcer.util.escape import from_bytes

# A thin volume has no metadata beside that of its pool.
_PASSIVE = frozenset({"linear", "striped", "error", "zero", "crypt", "multipath", "delay", "flakey", "verity", "thin"})
_TARGETS = {
    "thin-pool": "thin pool",
    "raid": "RAID volume",
    "mirror": "mirror",
    "snapshot": "snapshot",
    "snapshot-origin": "snapshot origin",
    "cache": "cached volume",
    "writecache": "cached volume",
}
_IN_SYS_FS = ("ext4", "xfs", "f2fs")  # by the name of the device
_KSTATS = "proc/spl/kstat/zfs"


class RunningStackKind(StrEnum):
    MOUNT = "mount"
    MAP = "map"
    MD = "md"
    BCACHE = "bcache"
    BCACHE_SET = "bcache-set"
    ZFS = "zfs"


@dataclass(frozen=True, slots=True)
class RunningStack:
    """One run of a filesystem, array, pool or map. ``name`` is what an administrator calls it."""

    kind: RunningStackKind
    noun: str
    name: str
    devices: tuple[DevNum, ...]  # its own device; of a btrfs or a ZFS pool, the members
    signs: tuple[tuple[str, str], ...]  # paths below the root, each with what it showed; none for some filesystems
    pool: str = ""  # the resource of an md array or a ZFS pool
    superblock: DevNum | None = None  # the number that a btrfs gives itself

    def __str__(self) -> str:
        return f"the {self.noun} {self.name}"

    def is_still_running(self, root: Path) -> bool:
        """Return True if this run continues, or if that is uncertain."""
        try:
            return any(_read_sign(root, path) == value for path, value in self.signs)
        except OSError:
            return True


def find_stacked_driver(disks: DiskAccess, device: Device) -> RunningStack | None:
    """Find the array or map that a device is, unless it is passive.

    Not for an event loop. Raises OSError, Unreadable.
    """
    root, place = disks.root, f"sys/dev/block/{device.dev}"
    if signs := _read_signs(root, [f"{place}/bcache/set"]):  # it outlasts the devices that it caches
        return RunningStack(RunningStackKind.BCACHE_SET, "bcache cache on", device_path(device), (device.dev,), signs)
    signs = _read_signs(root, (f"{place}/slaves/{name}" for name in sysfs.children(root / place / "slaves")))
    if not signs:
        return None
    if device.name.startswith("md"):
        array = md.array_in(root / place / "md")
        return RunningStack(
            RunningStackKind.MD, "md array", device.path, (device.dev,), signs, str(array.resource) if array else ""
        )
    if device.name.startswith("bcache"):
        return RunningStack(RunningStackKind.BCACHE, "bcache", device.path, (device.dev,), signs)
    targets = dmtable.all_targets(disks, device.dev) if device.name.startswith("dm-") else ()
    for kind in (target.type for target in targets if target.type not in _PASSIVE):
        name = volume_name(device) or map_name(device)
        return RunningStack(RunningStackKind.MAP, _TARGETS.get(kind, f"{kind} map"), name, (device.dev,), signs)
    return None


def find_filesystem(root: Path, device: Device, *, seems_mounted: bool) -> RunningStack | None:
    """Find the filesystem that is mounted from a device, unless nodes share it. Not for the loop.

    ``seems_mounted`` decides for the types that sysfs does not show. Raises OSError, Unreadable.
    """
    for fsid in sysfs.children(root / "sys/fs/btrfs"):
        place = f"sys/fs/btrfs/{fsid}/devices"
        if device.name in (names := sysfs.children(root / place)):
            members = tuple(filter(None, (sysfs.read_dev(root / place / name) for name in names)))
            mount = next(iter(mount_points(root, [device.dev]).get(device.dev, ())), None)
            name = from_bytes(mount.source) if mount else device_path(device)
            signs = _read_signs(root, (f"{place}/{name}" for name in names))
            return RunningStack(
                RunningStackKind.MOUNT, "filesystem on", name, members, signs, superblock=mount.dev if mount else None
            )
    signs = _read_signs(root, (f"sys/fs/{fstype}/{device.name}" for fstype in _IN_SYS_FS))
    if signs or (seems_mounted and not is_mounted_shared(device.dev, device.name, root=root)):
        return RunningStack(RunningStackKind.MOUNT, "filesystem on", device_path(device), (device.dev,), signs)
    return None


def zfs_pools(disks: DiskAccess, imported: Mapping[bytes, ZfsConfig]) -> list[RunningStack]:
    """Describe these pools, except suspended ones.

    A suspended pool cannot be stopped, and gets no disk anyway. Raises OSError.
    """
    found = []
    for name, config in imported.items():
        listed = (dev for path in config.disks for dev in mounts.device_at(disks.root, path))
        members = tuple(filter(disks.is_open, listed))  # the path of a missing disk may lead to another one by now
        signs = _read_signs(disks.root, [f"{_KSTATS}/{os.fsdecode(name)}/iostats"])
        if config.pool and signs and not disks.zfs.is_suspended(name):
            found.append(
                RunningStack(
                    RunningStackKind.ZFS, "ZFS pool", from_bytes(name), members, signs, str(config.pool.resource)
                )
            )
    return found


def device_path(device: Device) -> str:
    """Return the file by which an administrator knows a device."""
    return f"/dev/mapper/{name}" if (name := map_name(device)) else device.path


def _read_signs(root: Path, paths: Iterable[str]) -> tuple[tuple[str, str], ...]:
    return tuple((path, value) for path in paths if (value := _read_sign(root, path)))


def _read_sign(root: Path, path: str) -> str:
    """Read the value that distinguishes an entry from the next one with its path.

    Returns "" if there is none. Raises OSError.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        if path.startswith(_KSTATS):  # /proc reuses its inode numbers, but a kstat begins with a serial number
            return (root / path).read_text(errors="replace").partition(" ")[0]
        return str((root / path).lstat().st_ino)
    return ""
