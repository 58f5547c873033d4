# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads /proc/<pid>/mountinfo, and finds the block devices that hold a mount.

The device number in mountinfo is that of the superblock. It is anonymous (major 0) for btrfs and everything without one
block device, so for those the members come from /sys/fs/btrfs and from the options.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from enforcer.linux import mountinfo
from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.mountinfo import unescape
from enforcer.model.disks.resource import DevNum
from enforcer.storage.nodes import below_root, number_of
from enforcer.storage.sysfs import Unreadable, children, escape, read_dev
from enforcer.util.escape import from_bytes

#: Options whose value is another block device of the filesystem (ext4, xfs, btrfs, f2fs, jfs, erofs).
_DEVICE_OPTIONS = frozenset({b"logdev", b"rtdev", b"journal_path", b"device"})

#: Filesystems whose anonymous superblock lies on block devices named in the source.
_MEMBER_TYPES = frozenset({"btrfs", "bcachefs"})


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of mountinfo. Paths are raw bytes."""

    id: int
    dev: DevNum
    target: bytes
    fstype: str
    source: bytes
    options: bytes  # those of the superblock
    parent: int = 0  # id of the mount that it lies on
    root: bytes = b"/"  # the directory of the filesystem that is seen there; of a namespace file, its name

    @property
    def shown_target(self) -> str:
        """The mount point, for people."""
        return from_bytes(self.target)


def from_entry(entry: mountinfo.MountinfoEntry) -> Mount:
    """Convert an entry of mountinfo to the model's terms."""
    dev = DevNum(entry.major, entry.minor)
    return Mount(
        entry.id, dev, entry.target, escape(entry.fstype), entry.source, entry.options, entry.parent, entry.root
    )


def parse(data: bytes) -> tuple[Mount, ...]:
    """Parse mountinfo: the mounts in order, later ones on top. Malformed lines are skipped."""
    return tuple(map(from_entry, mountinfo.parse(data)))


def read(path: Path) -> tuple[Mount, ...]:
    """Read a mountinfo file; empty if the process is gone or we may not read it."""
    try:
        return parse(path.read_bytes())
    except OSError:
        return ()


def mount_containing(mounts: tuple[Mount, ...], path: bytes, dev: DevNum | None = None) -> Mount | None:
    """Return the mount that a path lies on: the longest mount point, and the last of equals.

    ``dev`` (st_dev of the path) rules out mounts that are hidden below another one, where it is known.
    """
    best: Mount | None = None
    for mount in mounts:
        inside = path == mount.target or path.startswith(mount.target.rstrip(b"/") + b"/")
        if inside and (dev is None or mount.dev == dev) and (best is None or len(mount.target) >= len(best.target)):
            best = mount
    return best


def split_options(options: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Split options into unescaped ``key=value`` pairs.

    The kernel escapes a comma in a value as octal or with a backslash.
    """
    pairs = []
    for option in re.split(rb"(?<!\\),", options):
        key, _, value = option.partition(b"=")
        pairs.append((key, unescape(value)))
    return tuple(pairs)


def block_devices(root: Path, mount: Mount) -> tuple[DevNum, ...]:
    """Return the block devices that hold the filesystem; none for tmpfs, nfs or overlay.

    Raises Unreadable if sysfs does not show it. Journals that are named only in the superblock on disk are not seen.
    """
    found = [mount.dev] if mount.dev.major else []
    if not mount.dev.major and mount.fstype in _MEMBER_TYPES:
        for part in mount.source.split(b":"):
            found += device_at(root, part)
        found += btrfs_siblings(root, found)
    if found:
        for key, value in split_options(mount.options):
            if key in _DEVICE_OPTIONS:
                found += device_at(root, value)
    return tuple(dict.fromkeys(found))


def btrfs_siblings(root: Path, members: list[DevNum]) -> list[DevNum]:
    """Return all members of the btrfs filesystems that these devices belong to.

    They are listed in /sys/fs/btrfs/<uuid>/devices.
    """
    found: list[DevNum] = []
    for uuid in children(root / "sys/fs/btrfs"):
        devices = root / "sys/fs/btrfs" / uuid / "devices"
        numbers = [read_dev(devices / name) for name in children(devices)]
        group = [number for number in numbers if number is not None]
        if set(group) & set(members):
            found += group
    return found


def device_at(root: Path, path: bytes) -> list[DevNum]:
    """Return the device behind a path, as a list of one or none."""
    if not path.startswith(b"/"):
        return []
    try:
        number = number_of(cached_stat(below_root(root, path)))
    except (OSError, ValueError):
        return []
    return [number] if number else []


def swaps(root: Path) -> tuple[bytes, ...]:
    """Return the paths of active swap areas (/proc/swaps, mm/swapfile.c).

    There are none without that file. Raises Unreadable.
    """
    try:
        return mountinfo.swaps(root / "proc/swaps")
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise Unreadable(f"cannot read /proc/swaps: {error.strerror}") from error
