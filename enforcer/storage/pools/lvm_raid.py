# SPDX-License-Identifier: GPL-2.0-or-later
"""The pools of LVM's RAID volumes."""

from __future__ import annotations

import re

from enforcer.model.pools import Pool, PoolKind
from enforcer.model.resource import Device
from enforcer.model.volumes import lies_on_volumes
from enforcer.storage import names

_LEG = re.compile(r"lv:.*_rimage_\d+")  # LVM lets no other volume have such a name, see lvm(8)


def is_raid_leg(device: Device) -> bool:
    return any(map(_LEG.fullmatch, device.aliases))


def raid_pool(dm_name: str, dm_uuid: str, below: Device) -> Pool | None:
    """Name the pool of a RAID map, if it is LVM's. A copy of the group has the same volume, in a new group."""
    volume = names.lvm_uuid(dm_uuid)
    if volume is None:
        return None
    group, name, _ = names.lvm_names(dm_name) or ("", "", "")
    if not lies_on_volumes(below):  # the group is leased whole, and its disks would collect a pool for each volume
        return Pool(PoolKind.LVM, volume.vg.ljust(48, "0"), group)
    return Pool(PoolKind.LVM, volume.vg[:16] + volume.lv, f"{group}/{name}")
