# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the other disks of a running md array, LVM RAID, btrfs or ZFS pool. It reads only sysfs."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.mounts import btrfs_siblings


def other_members(devices: Devices, root: Path, resources: Collection[ResourceId]) -> set[ResourceId]:
    """List the guarded resources that are written together with these. Raises Unreadable."""
    catalogue, known = devices.catalogue, devices.known
    inside = {dev for resource in resources for dev in catalogue.numbers_inside(resource)}
    pools = (members for members in devices.table.pools.zfs_disks if not inside.isdisjoint(members))
    together = inside.union(btrfs_siblings(root, list(inside)), *pools)
    found = {
        r for dev in together & known.keys() for r in known[dev].device.resources if not any(map(r.overlaps, resources))
    }
    return {r for r in found if any(known[x.dev].guarding.guarded for x in catalogue.with_resource(r)[:1])}
