# SPDX-License-Identifier: GPL-2.0-or-later
"""Whether I/O to a device has a live path now. Nothing here sends a command to a disk.

A multipath map or an NVMe namespace without a path queues I/O, perhaps for ever. A thread that waits there cannot be
ended, and it keeps the device open. So every reader opens its device through :func:`readable`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path

from enforcer.model.resource import DevNum
from enforcer.storage import dmtable, names, stack, sysfs
from enforcer.storage.disk_access import DiskAccess, OpenDisk

# Values of device/state: sdev_states in drivers/scsi/scsi_sysfs.c, nvme_sysfs_show_state in drivers/nvme/host/sysfs.c.
_HOLDS = frozenset({"blocked", "created-blocked", "new", "resetting", "connecting"})
_FAILS = frozenset({"offline", "transport-offline", "cancel", "deleted", "deleting", "deleting (no IO)", "dead"})
_NO_ACCESS = frozenset({"inaccessible", "persistent-loss", "change"})  # ana_state, drivers/nvme/host/multipath.c
_ACTIVE = re.compile(rb"(\d+):(\d+) A ")  # multipath_status, drivers/md/dm-mpath.c
_FAILED = re.compile(rb"(\d+):(\d+) F ")
_NO_COPIES = frozenset({"linear", "striped"})
_MOST_LAYERS = 16


class NoPath(OSError):
    """The device has no live path. ``queues``: I/O to it waits for one, and does not fail."""

    def __init__(self, name: str, *, queues: bool) -> None:
        super().__init__(errno.ENOLINK, f"{name} has no live path")
        self.queues = queues

    def __str__(self) -> str:
        return str(self.strerror)


def is_down(error: BaseException) -> bool:
    """Tell whether an error says no more than that the device has no path now."""
    return isinstance(error, NoPath) or (isinstance(error, OSError) and error.errno == errno.ENXIO)  # sd_open, sd.c


@contextlib.contextmanager
def readable(disks: DiskAccess, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
    """Open a device to read from it or to send it commands. Raises NoPath, and what ``DiskAccess.opened`` raises."""
    if dead := no_path(disks, dev):
        raise dead
    with disks.opened(dev, flags) as disk:
        yield disk


def no_path(disks: DiskAccess, dev: DevNum, depth: int = 0) -> NoPath | None:
    """Find what keeps I/O from the device, at any depth. None if nothing does, or if that cannot be told."""
    with contextlib.suppress(OSError, sysfs.Unreadable):
        directory = sysfs.device_dir(disks.root, dev)
        if directory is None or depth == _MOST_LAYERS:
            return None
        uuid = sysfs.read_text(f"{directory}/dm/uuid")
        if names.is_multipath(uuid or ""):
            return _of_map(disks, dev, directory)
        if uuid is None and sysfs.exists(f"{directory}/device"):
            return _of_disk(directory)
        below = stack.read_layer(disks.root, dev).below if uuid is None else stack.slaves(directory).values()
        lower = [no_path(disks, each, depth + 1) for each in below if each is not None]
        if any(lower) and (all(lower) or _needs_all(disks, dev)):
            return next(filter(None, lower))
    return None


def runs(device: Path) -> bool:
    """Tell whether the SCSI device or NVMe controller with this directory takes commands. Raises Unreadable."""
    return sysfs.read_text(f"{device}/state") not in _HOLDS | _FAILS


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


def _of_disk(disk: Path) -> NoPath | None:
    """A disk that is offline refuses the open by itself."""
    if paths := nvme_paths(disk):
        live = any(runs(path.parent) and sysfs.read_text(f"{path}/ana_state") not in _NO_ACCESS for path in paths)
    else:
        live = sysfs.read_text(f"{disk}/device/state") not in _HOLDS
    return None if live else NoPath(disk.name, queues=True)


def _of_map(disks: DiskAccess, dev: DevNum, directory: Path) -> NoPath | None:
    """The map learns that a path is down only when I/O fails, or when multipathd tells it."""
    status = b"".join(target.params for target in dmtable.status_of(disks, dev))
    active = (sysfs.device_dir(disks.root, DevNum(*map(int, path))) for path in _ACTIVE.findall(status))
    states = {sysfs.read_text(f"{path}/device/state") for path in active if path is not None}
    if states - _HOLDS - _FAILS:
        return None
    queues = any(b"queue_if_no_path" in target.params for target in dmtable.targets_of(disks, dev))
    return NoPath(sysfs.read_text(f"{directory}/dm/name") or directory.name, queues=queues or bool(states & _HOLDS))


def _needs_all(disks: DiskAccess, dev: DevNum) -> bool:
    """Tell whether the device is a map that has its sectors on one disk each. Raises OSError for what is no map."""
    return all(target.type in _NO_COPIES for target in dmtable.targets_of(disks, dev))
