# SPDX-License-Identifier: GPL-2.0-or-later
"""Devices that are never guarded, because the node itself stands on them.

What holds /, /usr, /etc, /boot, /var, the daemon's own state and log, and the node's own swap, and everything *below*
those devices: the partition, its disk, every path of a multipath map. Taking such a device away from the node
would not protect the cluster, it would kill the node with the daemon in it.

A whole disk below a system partition is a system device as well: whoever writes to all of it already holds
the node's root filesystem in his hands. Its *other* partitions are not: a data partition beside / is guarded
as usual. Likewise a PV below the root LV is system, the other LVs on it are not.

Swap that was switched on on a guarded device is a use like any other, under a lease: it makes nothing of the system's,
or the whole disk would be unguarded by it, with the partitions that other nodes have mounted.

The daemon searches at its start, and again when something that the last search has read is no longer so.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TypeVar, cast

from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.files.small_file import content
from enforcer.model.default_paths import SYSTEM_PATHS
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts, nodes, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.nodes import below_root, filesystem_of
from enforcer.storage.pools.labels import read_label
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.storage.sysfs import Unreadable
from enforcer.storage.timed_calls import TimedCalls

T = TypeVar("T")

_POOL_READ_S = 2.0


class _SystemReason(StrEnum):
    """The reasons that decisions depend on. All others are only shown."""

    SWAP = "holds active swap"


SWAP: str = _SystemReason.SWAP
_LAYERS = frozenset({b"lowerdir", b"lowerdir+", b"upperdir", b"workdir", b"datadir+"})
_MAX_NESTING = 8

#: Finding no device below one of these means that one was missed (autofs: not mounted yet), not that there is
#: none.
_SHOULD_HAVE_DEVICES = frozenset({"btrfs", "bcachefs", "zfs", "autofs"})


@dataclass(frozen=True, slots=True)
class SystemDevices:
    """The system devices that a search has found.

    ``reasons`` maps each to a clause such as "holds /usr". ``unresolved`` has sentences on what could not be found out.
    """

    reasons: dict[DevNum, str] = field(default_factory=dict)
    unresolved: tuple[str, ...] = ()


def system_devices(
    identities: Identities,
    keep: Iterable[Path | str] = (),
    *,
    device_of: Callable[[bytes], DevNum] | None = None,
    guarded: Callable[[DevNum], bool] = lambda _: False,
) -> SystemDevices:
    """Find the devices that the node itself stands on.

    ``keep`` has the state, log and run directories, and the paths, or the device, of a local store member. ``guarded``
    returns True for a device whose swap was switched on under the guard. ``device_of`` returns st_dev of a path; the
    default is a stat below the root. Paths that do not exist are skipped. It never raises: what cannot be determined is
    listed in ``unresolved``.
    """
    return _SystemDeviceSearch(identities, device_of, guarded, SystemPools(DiskAccess(root=identities.root))).run(
        [*SYSTEM_PATHS, *map(str, keep)]
    )


class CachedSystemSearch:
    """Calls :func:`system_devices`, but only if its result may have changed.

    Only one thread at a time may call it.

    No event reports a link that leads elsewhere, or a new member of an array. So each call repeats the few readings
    of the last search, and compares them.
    """

    def __init__(
        self, identities: Identities, keep: Iterable[Path | str] = (), disks: DiskAccess | None = None
    ) -> None:
        self._identities, self._paths = identities, [*SYSTEM_PATHS, *map(str, keep)]
        self._pools = SystemPools(disks or DiskAccess(root=identities.root))
        self._last: tuple[_ReadCache, SystemDevices] | None = None

    def __call__(self, *, guarded: Callable[[DevNum], bool]) -> SystemDevices:
        """Return the system devices, and search again if needed.

        Like a search, it asks ``guarded`` about all active swap, and about no other device.
        """
        if self._last is not None and not self._last[1].unresolved and self._last[0].is_unchanged():
            return self._last[1]
        search = _SystemDeviceSearch(self._identities, None, guarded, self._pools)
        self._last = search.read, search.run(self._paths)
        return self._last[1]


class _ReadCache:
    """Makes each read of a search once, and keeps its result."""

    def __init__(self) -> None:
        self._results: dict[tuple[Callable[..., object], tuple[object, ...]], object] = {}

    def __call__(self, read: Callable[..., T], *arguments: object) -> T:
        if (read, arguments) not in self._results:
            self._results[read, arguments] = read(*arguments)
        return cast(T, self._results[read, arguments])

    def is_unchanged(self) -> bool:
        """Repeat the reads, and return True if all results are the same.

        It keeps their order and stops at the first difference, because a later one may depend on an earlier one.
        """
        try:
            return all(read(*arguments) == result for (read, arguments), result in self._results.items())
        except (OSError, ValueError, Unreadable):
            return False


class _SystemDeviceSearch:
    def __init__(
        self,
        identities: Identities,
        device_of: Callable[[bytes], DevNum] | None,
        guarded: Callable[[DevNum], bool],
        pools: SystemPools,
    ) -> None:
        self._identities, self._guarded = identities, guarded
        self._pools = pools
        self._root = identities.root
        self._device_of = device_of or self._stat_dev
        self.read = _ReadCache()
        self._mounts = mounts.parse(self.read(_read_or_empty, self._root / "proc/self/mountinfo"))
        self._reasons: dict[DevNum, str] = {}
        self._unresolved: list[str] = []

    def run(self, paths: list[str]) -> SystemDevices:
        for path in paths:
            if found := self._device_at(os.fsencode(path)):
                self._add(found, f"is {path}")
            else:
                self._add_devices_below(os.fsencode(path), f"holds {path}", 0)
        try:
            swaps = self.read(mounts.swaps, self._root)
        except Unreadable as error:
            self._unresolved.append(str(error))
            swaps = ()
        for path_ in swaps:
            found = self._device_at(path_)
            if found:
                self._add(found, SWAP)
            else:
                self._add_devices_below(path_, SWAP, 0)  # a swap file
        return SystemDevices(self._reasons, tuple(dict.fromkeys(self._unresolved)))

    def _device_at(self, path: bytes) -> list[DevNum]:
        """Return the device behind a path, as a list of one or none."""
        with contextlib.suppress(OSError, ValueError):
            if path.startswith(b"/") and (found := self.read(_stat_numbers, below_root(self._root, path))):
                return [found[1]] if found[1] else []
        return []

    def _stat_dev(self, path: bytes) -> DevNum:
        found = self.read(_stat_numbers, below_root(self._root, path))
        if found is None:
            raise FileNotFoundError(path)
        return found[0]

    def _add_devices_below(self, path: bytes, reason: str, nesting: int) -> None:
        try:
            dev = self._device_of(path)
        except (FileNotFoundError, NotADirectoryError):
            return
        except (OSError, ValueError) as error:
            self._unresolved.append(f"{reason}: {error}")
            return
        if str(self._root) == "/":
            path = os.path.realpath(path)
        mount = mounts.mount_containing(self._mounts, path, dev)
        if mount is None and not dev.major:
            # A btrfs subvolume has a number of its own, which mountinfo does not show.
            mount = mounts.mount_containing(self._mounts, path)
        devices = [dev] if dev.major else []
        if mount is not None:
            try:
                devices += self.read(mounts.block_devices, self._root, mount)
                if mount.fstype == "zfs":
                    devices += self.read(self._pools.disks, re.split(rb"[/@]", mount.source)[0])
            except Unreadable as error:
                self._unresolved.append(f"{reason}: {error}")
        if devices:
            self._add(devices, reason)
        elif mount is not None and mount.fstype == "overlay" and nesting < _MAX_NESTING:
            for key, value in mounts.split_options(mount.options):
                if key in _LAYERS:
                    for layer in _split_layers(value) if key == b"lowerdir" else (value,):
                        self._add_devices_below(layer, reason, nesting + 1)
        elif mount is None or mount.fstype in _SHOULD_HAVE_DEVICES:
            what = f" for {mount.fstype}" if mount is not None else ""
            self._unresolved.append(f"{reason}: no block device found{what}")

    def _add(self, devices: Iterable[DevNum], reason: str) -> None:
        for dev in devices:
            if reason == SWAP and self.read(self._guarded, dev):
                continue
            for each in (dev, *self.read(self._identities.below, dev)):
                self._reasons.setdefault(each, reason)


def _read_or_empty(file: Path) -> bytes:
    try:
        return content(str(file))
    except OSError:
        return b""


def _stat_numbers(path: Path) -> tuple[DevNum, DevNum | None] | None:
    """Return the filesystem of a path, and the device if it is a node.

    Returns None if there is no such path. Raises OSError.
    """
    try:
        info = cached_stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return filesystem_of(info), nodes.number_of(info)


def _split_layers(value: bytes) -> tuple[bytes, ...]:
    """Split the lower layers of an overlay.

    Overlayfs separates them with ":", and data-only ones with "::". A colon in a path has a backslash before it.
    """
    parts = value.replace(b"\\\\", b"\0").replace(b"\\:", b"\1").split(b":")
    return tuple(part.replace(b"\1", b":").replace(b"\0", b"\\") for part in parts if part)


class SystemPools:
    """Finds the disks of the system's ZFS pool by its configuration, and trusts a path only if its label agrees.

    The path of a missing disk may lead to a shared LUN by now, which must stay guarded.
    """

    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._root = disks.root
        self._timed_calls = TimedCalls(_POOL_READ_S)
        self._configs: dict[bytes, ZfsConfig] = {}
        self._proven: set[tuple[Pool, DevNum, object]] = set()  # the last tells two devices with one number apart

    def disks(self, name: bytes) -> tuple[DevNum, ...]:
        """List the disks of the pool with this name.

        While ZFS is busy, its last answer holds. Raises Unreadable.
        """
        try:
            self._configs = self._timed_calls.call(self._root, self._disks.zfs.configs)
        except (OSError, ValueError) as error:
            if name not in self._configs:
                raise Unreadable(f"ZFS does not report the disks of its pools: {str(error) or 'no answer'}") from error
        config = self._configs.get(name, ZfsConfig())
        found = (dev for path in config.disks for dev in mounts.device_at(self._root, path))
        return tuple(dev for dev in found if config.pool is not None and self._is_member(config.pool, dev))

    def _is_member(self, pool: Pool, dev: DevNum) -> bool:
        key = pool, dev, sysfs.generation(self._root, dev)
        if key not in self._proven:
            try:
                label = self._timed_calls.call(dev, partial(read_label, self._disks, dev, PoolKind.ZFS))
            except OSError:
                return False
            if pool in label.pools:
                self._proven.add(key)
        return key in self._proven
