# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks of a ZFS pool on which the system itself lives."""

from __future__ import annotations

from functools import partial

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.pools.labels import read_label
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.storage.timed_calls import TimedCalls

_WITHIN_S = 2.0


class SystemPools:
    """Finds a pool's disks by its configuration, and trusts a path only if its label agrees.

    The path of a missing disk may lead to a shared LUN by now, which must stay guarded.
    """

    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._root = disks.root
        self._timed_calls = TimedCalls(_WITHIN_S)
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
                raise sysfs.Unreadable(
                    f"ZFS does not report the disks of its pools: {str(error) or 'no answer'}"
                ) from error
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
