# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the mount points that a process sees, and who keeps a filesystem after its umount."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from enforcer.linux import mountinfo
from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts, nodes
from enforcer.storage.mounts import Mount
from enforcer.storage.sysfs import Unreadable
from enforcer.util.escape import from_bytes

_WITHOUT_NUMBER = (b"btrfs", b"bcachefs")  # their lines have an anonymous device number


class MountUser(NamedTuple):
    """A process that keeps a filesystem mounted.

    It does so by a ``copy`` of its mount, or else by a file or its working directory.
    """

    pid: int
    comm: str  # escaped
    copy: bool


def mount_points(root: Path, devices: Collection[DevNum], pid: int = 1) -> Mapping[DevNum, tuple[Mount, ...]]:
    """Return the mounts of these devices in the mount namespace of ``pid``; none if it is gone.

    Other lines are not parsed: a node may have thousands of mounts, most of them of containers.
    """
    try:
        entries = mountinfo.read(root / f"proc/{pid}/mountinfo", [*map(str, devices)], _WITHOUT_NUMBER)
    except OSError:
        return {}
    found: dict[DevNum, list[Mount]] = {}
    for mount in map(mounts.from_entry, entries):
        for dev in {mount.dev, *_members(root, mount)}.intersection(devices):
            found.setdefault(dev, []).append(mount)
    return {dev: tuple(device_mounts) for dev, device_mounts in found.items()}


def find_mount_users(root: Path, devices: Collection[DevNum], by_files: Collection[DevNum]) -> dict[DevNum, MountUser]:
    """Find the first process whose mount namespace has each device. Raises OSError.

    For those of ``by_files`` that none has, it reads all open files. That may take minutes, or wait for a dead server.
    """
    pids = sorted(int(each.name) for each in (root / "proc").iterdir() if each.name.isdecimal())
    found: dict[DevNum, MountUser] = {}
    first: dict[Path, int] = {}  # of each namespace
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended
            if first.setdefault((root / f"proc/{pid}/ns/mnt").readlink(), pid) == pid:
                for dev in mount_points(root, devices, pid).keys() - found.keys():
                    found[dev] = _read_mount_user(root, pid, copy=True)
    if wanted := set(by_files) - found.keys():
        tables = (mounts.read(root / f"proc/{pid}/mountinfo") for pid in first.values())
        seen = {mount.id for table in tables for mount in table}
        for pid in pids:
            with contextlib.suppress(OSError):
                for dev in wanted & _unlisted_filesystems(root / f"proc/{pid}", seen):
                    found.setdefault(dev, _read_mount_user(root, pid, copy=False))
    return found


def _read_mount_user(root: Path, pid: int, *, copy: bool) -> MountUser:
    return MountUser(pid, from_bytes((root / f"proc/{pid}/comm").read_bytes().removesuffix(b"\n")), copy)


def _unlisted_filesystems(process: Path, seen: set[int]) -> set[DevNum]:
    """Find the filesystems that a process uses through mounts that are not in ``seen``.

    These mounts are added to it. Raises OSError.
    """
    found = set[DevNum]()
    for link in (process / "cwd", process / "root", process / "exe", *(process / "fd").iterdir()):
        with contextlib.suppress(OSError, IndexError), contextlib.ExitStack() as stack:
            file = os.open(link, os.O_PATH | os.O_CLOEXEC)  # this asks no filesystem
            stack.callback(os.close, file)
            mount_id = int(Path(f"/proc/self/fdinfo/{file}").read_bytes().partition(b"mnt_id:")[2].split()[0])
            if mount_id not in seen:
                found.add(nodes.filesystem_of(cached_stat(file)))
                seen.add(mount_id)
    return found


def _members(root: Path, mount: Mount) -> tuple[DevNum, ...]:
    if mount.dev.major:
        return ()
    try:
        return mounts.block_devices(root, mount)
    except Unreadable:
        return ()
