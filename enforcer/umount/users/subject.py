# SPDX-License-Identifier: GPL-2.0-or-later
"""The subject of a search for uses: a filesystem or a device, and all that is stacked on it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.mounts import Mount, block_devices, mount_containing
from enforcer.storage.sysfs import Unreadable
from enforcer.umount.users import stack
from enforcer.umount.users.lookup import PathTarget, look_up, look_up_on_disk
from enforcer.umount.users.namespaces import MountNamespace
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes

#: Filesystems without a block device that never ask anybody.
_IN_MEMORY = frozenset({"devtmpfs", "hugetlbfs", "ramfs", "rootfs", "tmpfs"})
_TIMEOUT_S = 1.0


@dataclass(frozen=True, slots=True)
class UseSubject:
    """The filesystems or devices whose uses are searched.

    ``filesystems`` are named by the device numbers of their superblocks.
    """

    filesystems: frozenset[DevNum]
    devices: frozenset[DevNum] = frozenset()
    as_typed: str = ""  # the path, if links in it could not be followed


class NamespaceMounts:
    """The mounts of all namespaces, and where a path lies. The first namespace is our own."""

    def __init__(self, namespaces: tuple[MountNamespace, ...]) -> None:
        self.namespaces = namespaces
        self.own = namespaces[0].mounts if namespaces else ()
        self.all = tuple(mount for each in namespaces for mount in each.mounts)
        self._by_id = {mount.id: mount for mount in self.all}

    def of(self, place: PathTarget) -> Mount | None:
        return self._by_id.get(place.mount)

    def by_text(self, path: bytes, mounts: tuple[Mount, ...] | None = None) -> Mount | None:
        """The mount that a path seems to lie on: links are not followed."""
        return mount_containing(self.own if mounts is None else mounts, _absolute(path))

    def locate(self, path: bytes) -> tuple[DevNum | None, DevNum | None]:
        """Return the filesystem that a path leads to, and the block device that it means.

        No disk or server is asked.
        """
        try:
            place = look_up(path)
        except BlockingIOError:
            mount = self.by_text(path)
            return (mount.dev if mount else None), None
        except OSError:
            return None, None
        mount = self.of(place)
        return (mount.dev if mount else None), place.device

    def is_local(self, path: bytes) -> bool:
        """True if the path seems to lie on a filesystem of this machine's own."""
        mount = self.by_text(path)
        return mount is not None and (mount.dev.major > 0 or mount.fstype in _IN_MEMORY or mount.target == b"/")


def by_path(path: bytes, mounts: NamespaceMounts) -> UseSubject:
    """Return the device that a path names, or else the filesystem that it lies on.

    Raises EnforcerError.
    """
    as_typed = ""
    try:
        place = _resolve(path, mounts)
    except BlockingIOError:
        mount, device = mounts.by_text(path), None
        as_typed = from_bytes(path)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else "it holds a zero byte"
        hint = "findmnt lists what is mounted, and lsblk the devices; a volume must be active"
        raise EnforcerError(f"{from_bytes(path)}: {why}", hint=hint) from None
    else:
        mount, device = mounts.of(place), place.device
    if device is not None:
        return UseSubject(frozenset(), frozenset({device}))
    if mount is None:
        raise EnforcerError(f"{from_bytes(path)} lies on no mount of this namespace", hint="give a mount point")
    return UseSubject(frozenset({mount.dev}), as_typed=as_typed)


def _absolute(path: bytes) -> bytes:
    """Make a path absolute without following links, so ``..`` removes the name before it."""
    return os.fsencode(os.path.normpath(Path.cwd() / os.fsdecode(path)))


def _resolve(path: bytes, mounts: NamespaceMounts) -> PathTarget:
    """Resolve a path.

    Raises BlockingIOError if a filesystem had to be asked that does not answer at once, or OSError.
    """
    if b"\0" in path:
        raise ValueError
    try:
        return look_up(path)
    except BlockingIOError:
        if not mounts.is_local(path):
            raise
    return look_up_on_disk(path, _TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class ExpandedSubject:
    """All that stands on the subject, directly or not, and the subject itself."""

    filesystems: frozenset[DevNum]
    devices: frozenset[DevNum]
    loops: tuple[stack.LoopDevice, ...] = field(default=())


def expand(subject: UseSubject, mounts: NamespaceMounts, root: Path) -> ExpandedSubject:
    """Add the partitions, maps and loop devices above a subject, and the filesystems on these."""
    filesystems, devices = subject.filesystems, subject.devices
    loops = stack.loops(root, mounts.is_local)
    lies_on = {mount.dev: frozenset(devices_of(root, mount)) for mount in mounts.all}
    files = {loop.dev: _file_lies_on(loop, mounts) for loop in loops}

    def above(dev: DevNum) -> Iterator[DevNum]:
        yield from stack.above(root, dev)
        yield from (loop.dev for loop in loops if loop.device == dev)

    while True:
        on_files = {loop.dev for loop in loops if loop.device is None and files[loop.dev] in filesystems}
        more = stack.closure(devices | on_files, above)
        mounted = filesystems | {dev for dev, below in lies_on.items() if below & more}
        if (mounted, more) == (filesystems, devices):
            return ExpandedSubject(filesystems, devices, tuple(loop for loop in loops if loop.dev in devices))
        filesystems, devices = mounted, more


def _file_lies_on(loop: stack.LoopDevice, mounts: NamespaceMounts) -> DevNum | None:
    if any(mount.dev == loop.filesystem for mount in mounts.all):
        return loop.filesystem
    mount = mounts.by_text(loop.file)  # btrfs gives each subvolume a number of its own
    return mount.dev if mount else None


def devices_of(root: Path, mount: Mount) -> tuple[DevNum, ...]:
    """The block devices that a mounted filesystem lies on, as far as the kernel reports them."""
    try:
        return block_devices(root, mount)
    except Unreadable:
        return (mount.dev,)
