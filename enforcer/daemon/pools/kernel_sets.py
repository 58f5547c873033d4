# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads from the kernel which btrfs filesystems and LVM RAID volumes run on several devices.

A grant does not show that: the use may be older than the daemon, and ``btrfs device add`` asks only for the new disk.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.daemon.pools.readings import PoolReader
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import sysfs
from enforcer.storage.identity.stack import holders
from enforcer.storage.pools import btrfs, md
from enforcer.storage.pools.lvm_raid import is_raid_leg, raid_pool


class KernelPools:
    """Finds the leased members of btrfs and LVM RAID. It reads only sysfs, so it runs on the loop."""

    def __init__(self, devices: Devices, readings: PoolReader, root: Path) -> None:
        self._devices = devices
        self._readings = readings
        self._root = root
        self._changes = -1
        self._legs: list[DevNum] = []

    def mounted_btrfs(self) -> dict[Pool, list[DevNum]]:
        """List each mounted btrfs that needs the lease of a pool, with the members that remain. Raises Unreadable."""
        known = self._devices.known
        found = {}
        for pool, members in btrfs.members(self._root).items():
            left = [dev for dev in members.values() if dev is not None and not (dev in known and known[dev].dead)]
            if left and self._readings.any_has_pool_leases(left):
                found[pool] = left
        return found

    def is_complete(self, pool: Pool) -> bool:
        """Return True for a btrfs that has all its members here, and no unguarded one. Raises Unreadable."""
        devices = self.mounted_btrfs().get(pool, ())
        return (
            bool(devices) and all(map(self._readings.is_guarded, devices)) and btrfs.has_all_members(self._root, pool)
        )

    def members(self) -> Iterator[PoolMember]:
        """List the members that this node may write to, each with its pool. Raises Unreadable."""
        if not self._devices.table.leases:
            return
        for pool, devices in self.mounted_btrfs().items():
            yield from (self._member(dev, pool) for dev in devices if self._has_write_lease(dev))
        for dev in filter(self._readings.has_pool_leases, filter(self._has_write_lease, self._raid_legs())):
            for name, uuid in holders(Path(sysfs.link_of(self._root, dev))):
                if (raid := raid_pool(name, uuid, self._devices.known[dev].device)) is not None:
                    yield self._member(dev, raid)

    def unleased_halves(self, device: Device) -> frozenset[Pool]:
        """Find the mirrors in a stack that run without a leg, and without their lease. Raises Unreadable."""
        known = self._devices.known
        found = set[Pool | None]()
        for leg in (known[dev].device for dev in device.below if dev in known and known[dev].device.lacks_disk):
            directory = Path(sysfs.link_of(self._root, leg.dev))
            above = directory / "holders"
            found.update(md.array_in(above / name / "md") for name in sysfs.children(above))
            if is_raid_leg(leg):
                found.update(raid_pool(name, uuid, device) for name, uuid in holders(directory))
        return frozenset(pool for pool in found if pool and pool.resource not in self._devices.table.leases)

    def _raid_legs(self) -> list[DevNum]:
        if self._changes != self._devices.catalogue.changes:
            self._changes = self._devices.catalogue.changes
            known = self._devices.known.items()
            self._legs = [dev for dev, each in known if is_raid_leg(each.device)]
        return self._legs

    def _has_write_lease(self, dev: DevNum) -> bool:
        if not self._readings.is_guarded(dev) or self._devices.known[dev].device.problem:
            return False
        leases = self._devices.table.covering_leases(self._devices.known[dev].device)
        return bool(leases) and not any(lease.read_only or lease.shared for lease in leases)

    def _member(self, dev: DevNum, pool: Pool) -> PoolMember:
        pools = frozenset({pool})
        return PoolMember(self._devices.known[dev].device, pool.kind, pools, label_pools=pools)
