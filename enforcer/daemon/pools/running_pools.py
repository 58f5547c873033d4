# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the pools that run on devices without a lease, for the report to a restored store.

A daemon that has started after the restore has adopted nothing, so its watch knows no member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from pathlib import Path

from enforcer.daemon.pools.readings import PoolReader
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import mounts, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity.stack import holders
from enforcer.storage.pools import btrfs, md
from enforcer.storage.pools.lvm_raid import is_raid_leg, raid_pool
from enforcer.storage.pools.zfs import ZfsConfig


async def running_pools(readings: PoolReader, disks: DiskAccess, devices: Collection[Device]) -> dict[DevNum, Pool]:
    """Name the pool of each of these that is a member. Raises OSError, ValueError, Unreadable."""
    imported = await readings.imported_pools() if (disks.root / "proc/spl").exists() else {}
    found = await asyncio.to_thread(lambda: dict(_members(disks, imported, devices)))
    return {each.dev: pool for each in devices if (pool := found.get(each.dev)) and readings.has_pool_leases(each.dev)}


def _members(
    disks: DiskAccess, imported: dict[bytes, ZfsConfig], devices: Collection[Device]
) -> Iterator[tuple[DevNum | None, Pool | None]]:
    root = disks.root
    for name, config in imported.items():  # first: a path of ZFS may lead to another pool's disk by now
        if not disks.zfs.is_suspended(name):
            yield from ((dev, config.pool) for path in config.disks for dev in mounts.device_at(root, path))
    yield from md.members(root).items()
    for pool, members in btrfs.members(root).items():
        yield from ((dev, pool) for dev in members.values())
    for leg in filter(is_raid_leg, devices):
        yield from ((leg.dev, raid_pool(*raid, leg)) for raid in holders(Path(sysfs.link_of(root, leg.dev))))
