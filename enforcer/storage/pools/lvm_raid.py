# SPDX-License-Identifier: GPL-2.0-or-later
"""The pools of LVM's RAID volumes. A volume of LVM's old type mirror counts as RAID."""

from __future__ import annotations

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device
from enforcer.model.disks.volumes import has_volume_extents
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity import names


def is_raid_leg(device: Device) -> bool:
    return any(names.is_leg(alias.partition("/")[2]) for alias in device.aliases if alias.startswith("lv:"))


def is_raid(table: DmTable) -> bool:
    """Return True if a table can run without one of its legs.

    The mirror of pvmove cannot: only its first leg has all the data.
    """
    kinds = {target.type for target in table.targets}
    _, volume, _ = names.lvm_names(table.name) or ("", "", "")
    return "raid" in kinds or ("mirror" in kinds and not volume.startswith("pvmove"))


def raid_pool(dm_name: str, dm_uuid: str, below: Device) -> Pool | None:
    """Return the pool of a RAID map, if it is LVM's."""
    volume = names.lvm_uuid(dm_uuid)
    if volume is None or has_volume_extents(below):
        return volume_pool(dm_name, dm_uuid)
    # The group is leased whole, and its disks would collect a pool for each volume.
    group, _, _ = names.lvm_names(dm_name) or ("", "", "")
    return Pool(PoolKind.LVM, volume.vg.ljust(48, "0"), group)


def volume_pool(dm_name: str, dm_uuid: str) -> Pool | None:
    """Return the pool of a volume that has leases of its own.

    A copy of the group has the same volume, in a new group.
    """
    volume = names.lvm_uuid(dm_uuid)
    group, name, _ = names.lvm_names(dm_name) or ("", "", "")
    return volume and Pool(PoolKind.LVM, volume.vg[:16] + volume.lv, f"{group}/{name}")
