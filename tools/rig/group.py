# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine with one LUN, on which all volumes of a group are active. Volume 3 has extent 3 and ``dm-3``."""

from __future__ import annotations

from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import DevNum, ResourceId
from tools.rig import many_luns
from tools.rig.disks import Disks
from tools.rig.labels import EXTENT, FIRST, lvm_head, volume_names
from tools.rig.machine import Machine
from tools.rig.mapper import Linear

DISK = many_luns.numbers(1)[0]


def map_of(volume: int) -> DevNum:
    """The device of a volume."""
    return DevNum(253, volume)


def place_of(volume: int) -> tuple[ResourceId, Extents]:
    """The resource and the sectors that a lease of a volume names."""
    return ResourceId(many_luns.name(0), (f"lv-{volume:032}",)), ((FIRST + EXTENT * volume, EXTENT),)


def make_group(disks: Disks, volumes: int) -> Machine:
    """Make the machine below the root of ``disks``. Its LUN has the group's metadata, and can be cut."""
    machine = many_luns.make(disks.root, 0, mounted=0)
    machine.lun("sd0", DISK, many_luns.name(0), size=many_luns.SECTORS)
    disks.heads[DISK] = lvm_head({volume: volume for volume in range(volumes)})
    for volume in range(volumes):
        dev = machine.dm(volume, *volume_names(volume), "sd0", size=EXTENT)
        disks.mapper.names[dev] = volume_names(volume)
        disks.mapper.linear[dev] = Linear(FIRST + EXTENT * volume, EXTENT, DISK)
    return machine
