# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks if I/O to a device has a live path now, and if it can ever have one.

Nothing here sends a command.

A multipath map or an NVMe namespace without a path queues I/O, perhaps for ever. A thread that waits there cannot be
ended, and it keeps the device open. So every reader opens its device through :func:`open_live`.

A disk that is down, blocked or offline may come back, and a deleted one cannot. The kernel gives its number to no other
disk while it is open (scsi_disk_release() in drivers/scsi/sd.c, bdev_free_inode() in block/bdev.c). But a disk leaves
sysfs before its requests have ended (del_gendisk(), block/genhd.c). So only :func:`is_deleting` shows that they have.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable, sysfs
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.identity import names, stack

# Values of device/state: sdev_states in drivers/scsi/scsi_sysfs.c, nvme_sysfs_show_state in drivers/nvme/host/sysfs.c.
_QUEUEING_STATES = frozenset({"blocked", "created-blocked", "new", "resetting", "connecting"})
_FAILING_STATES = frozenset(
    {"offline", "transport-offline", "cancel", "deleted", "deleting", "deleting (no IO)", "dead"}
)
_NO_ACCESS = frozenset({"inaccessible", "persistent-loss", "change"})  # ana_state, drivers/nvme/host/multipath.c
_ACTIVE = re.compile(rb"(\d+):(\d+) A ")  # multipath_status, drivers/md/dm-mpath.c
_FAILED = re.compile(rb"(\d+):(\d+) F ")
_NO_COPIES = frozenset({"linear", "striped"})
_MAX_LAYERS = 16
# The drivers whose deletions is_deleting() sees. rbd ends its requests first (do_rbd_remove(), drivers/block/rbd.c).
_WATCHED_DRIVERS = ("sd", "nvme", "vd", "rbd")
_DELETING_STATES = frozenset({"deleting", "deleting (no IO)"})  # a "dead" controller is disabled, and may stay for ever
_DRIVER_OK = 4  # include/uapi/linux/virtio_config.h


class NoPath(OSError):
    """The device has no live path. ``queues``: I/O to it waits for one, and does not fail."""

    def __init__(self, name: str, *, queues: bool) -> None:
        super().__init__(errno.ENOLINK, f"{name} has no live path")
        self.queues = queues

    def __str__(self) -> str:
        return str(self.strerror)


def is_down(error: BaseException) -> bool:
    """Return True if an error means only that the device has no path now."""
    return isinstance(error, NoPath) or (isinstance(error, OSError) and error.errno == errno.ENXIO)  # sd_open, sd.c


@contextlib.contextmanager
def open_live(disks: DiskAccess, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
    """Open a device that has a live path, to read from it or to send it commands.

    Raises NoPath, and what ``DiskAccess.opened`` raises.
    """
    if dead := find_no_path(disks, dev):
        raise dead
    with disks.opened(dev, flags) as disk:
        yield disk


def find_no_path(disks: DiskAccess, dev: DevNum, depth: int = 0) -> NoPath | None:
    """Find the missing path that keeps I/O from the device, at any depth.

    Returns None if there is none, or if that is unknown.
    """
    with contextlib.suppress(OSError, sysfs.Unreadable):
        if sysfs.read_text(f"{sysfs.link_of(disks.root, dev)}/device/state") == "running":
            return None  # a SCSI disk: one read shows what the rest would find with four
        directory = sysfs.device_dir(disks.root, dev)
        if directory is None or depth == _MAX_LAYERS:
            return None
        uuid = sysfs.read_text(f"{directory}/dm/uuid")
        if names.is_multipath(uuid or ""):
            return _check_map_paths(disks, dev, directory)
        if uuid is None and sysfs.exists(f"{directory}/device"):
            return _check_disk_paths(directory)
        below = stack.read_layer(disks.root, dev).below if uuid is None else stack.slaves(directory).values()
        lower = [find_no_path(disks, each, depth + 1) for each in below if each is not None]
        if any(lower) and (all(lower) or _needs_all_disks(disks, dev)):
            return next(filter(None, lower))
    return None


def is_running(device: Path | str) -> bool:
    """Return True if the SCSI device or NVMe controller with this directory takes commands.

    Raises Unreadable.
    """
    return sysfs.read_text(f"{device}/state") not in _QUEUEING_STATES | _FAILING_STATES


def nvme_paths(disk: Path) -> list[Path]:
    """List the hidden disks of a namespace with native multipath, each in its controller. Raises Unreadable."""
    head = re.fullmatch(r"(nvme\d+)(n\d+)", disk.name)  # nvme_alloc_ns in drivers/nvme/host/core.c makes the names
    if head is None:
        return []
    controllers = (name for name in sysfs.children(f"{disk}/device") if re.fullmatch(r"nvme\d+", name))
    found = (disk / "device" / name / f"{head[1]}c{name.removeprefix('nvme')}{head[2]}" for name in controllers)
    return [path for path in found if path.exists()]


def failed_paths(disks: DiskAccess, mapped: DevNum) -> set[DevNum]:
    """List the paths that a multipath map has given up. Raises OSError."""
    status = b"".join(target.params for target in dmtable.status_of(disks, mapped))
    return {DevNum(*map(int, path)) for path in _FAILED.findall(status)}


def is_deletion_visible(name: str) -> bool:
    """Return True if :func:`is_deleting` sees the deletion of a disk or partition of this name."""
    return name.startswith(_WATCHED_DRIVERS)


def dead_maps(disks: DiskAccess, dev: DevNum, depth: int = 0) -> dict[DevNum, str] | None:
    """Find the maps and loop devices from this device down, if no disk is left below them.

    Each comes with its generation.

    None if a disk is left, or if a map waits for a new one. Raises OSError, Unreadable.
    """
    found = {dev: str(sysfs.generation(disks.root, dev))}
    directory = sysfs.device_dir(disks.root, dev)
    if directory is None:
        return {}
    if sysfs.exists(f"{directory}/dm"):
        linked = stack.slaves(directory)  # those of a loaded table too
        if sysfs.read_text(f"{directory}/dm/suspended") == "1":
            return None  # it queues I/O for its next table
        if not all(is_deletion_visible(name) for name, lower in linked.items() if lower is None):
            return None
        below = tuple(filter(None, linked.values()))
        takes_paths = not linked or names.is_multipath(sysfs.read_text(f"{directory}/dm/uuid") or "")
        if takes_paths and (linked or {target.type for target in dmtable.status_of(disks, dev)} != {"error"}):
            return None  # only an error table says that nobody means to give it a path again
    elif not sysfs.exists(f"{directory}/loop") or not (below := stack.read_layer(disks.root, dev).below):
        return None
    for lower in below:
        if depth == _MAX_LAYERS or (more := dead_maps(disks, lower, depth + 1)) is None:
            return None
        found |= more
    return found


def is_deleting(root: Path) -> bool:
    """Return True if a disk that has left sysfs may still have requests. Raises Unreadable.

    Nothing leads from such a disk to its hardware any more, so any deletion on the node counts. A device leaves its bus
    before its driver deletes the disk, and its parent's directory afterwards (device_del(), drivers/base/core.c). An
    NVMe controller outlasts its namespaces (nvme_do_delete_ctrl(), drivers/nvme/host/core.c).
    """
    scsi = _descend([root / "sys/bus/scsi/devices"], r"target[\d:]+", r"[\d:]+")
    virtio = _descend([root / "sys/class/pci_bus"], ".+", "device", r"[\da-f:]+\.\d", r"virtio\d+")
    for bus, devices in (("scsi", scsi), ("virtio", virtio)):
        if {device.name for device in devices}.difference(sysfs.children(root / "sys/bus" / bus / "devices")):
            return True
    if any(_may_have_requests(device) for device in (*scsi, *virtio) if not sysfs.exists(device / "driver")):
        return True
    return any(
        sysfs.read_text(each / "state") in _DELETING_STATES for each in _descend([root / "sys/class/nvme"], ".+")
    )


def _may_have_requests(unbound: Path) -> bool:
    """Return True if an unbound SCSI or virtio device may still have requests.

    An unbind removes the link to its driver first (drivers/base/dd.c).
    """
    if unbound.name.startswith("virtio"):
        return bool(int(sysfs.read_text(unbound / "status") or "0", 16) & _DRIVER_OK)
    blocked_disk = sysfs.read_int(unbound / "type") == 0 and sysfs.read_text(unbound / "state") == "blocked"
    return blocked_disk or bool(sysfs.read_int(unbound / "device_busy"))  # that counts no request that waits


def _descend(directories: list[Path], *patterns: str) -> list[Path]:
    """Descend by one pattern for each level. Unlike a glob, it raises Unreadable for what it cannot list."""
    for pattern in patterns:
        listed = ((directory, name) for directory in directories for name in sysfs.children(directory))
        directories = [directory / name for directory, name in listed if re.fullmatch(pattern, name)]
    return directories


def _check_disk_paths(disk: Path) -> NoPath | None:
    """Return NoPath if a disk queues its I/O. An offline disk refuses the open by itself."""
    if paths := nvme_paths(disk):
        live = any(is_running(path.parent) and sysfs.read_text(f"{path}/ana_state") not in _NO_ACCESS for path in paths)
    else:
        live = sysfs.read_text(f"{disk}/device/state") not in _QUEUEING_STATES
    return None if live else NoPath(disk.name, queues=True)


def _check_map_paths(disks: DiskAccess, dev: DevNum, directory: Path) -> NoPath | None:
    """Return NoPath if no active path of a multipath map takes commands.

    The map learns that a path is down only when I/O fails, or from multipathd.
    """
    status = b"".join(target.params for target in dmtable.status_of(disks, dev))
    active = (sysfs.device_dir(disks.root, DevNum(*map(int, path))) for path in _ACTIVE.findall(status))
    states = {sysfs.read_text(f"{path}/device/state") for path in active if path is not None}
    if states - _QUEUEING_STATES - _FAILING_STATES:
        return None
    queues = any(b"queue_if_no_path" in target.params for target in dmtable.targets_of(disks, dev))
    return NoPath(
        sysfs.read_text(f"{directory}/dm/name") or directory.name, queues=queues or bool(states & _QUEUEING_STATES)
    )


def _needs_all_disks(disks: DiskAccess, dev: DevNum) -> bool:
    """Return True for a map that has each sector on only one disk.

    Raises OSError for what is no map.
    """
    return all(target.type in _NO_COPIES for target in dmtable.targets_of(disks, dev))
