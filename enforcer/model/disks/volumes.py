# SPDX-License-Identifier: GPL-2.0-or-later
"""The resources of an LVM volume group. DISK is the resource of one of its disks or partitions.

=======================  =============================================================================================
``DISK/lv-UUID``         what a volume has on this disk; its lease names the sectors
``DISK/vg``              the group's metadata on this disk; an LVM command holds it while it changes the group
``DISK/lv-UUID/change``  the same command removes or rebuilds this volume, so no other node may use it
``wishes/...``           a node waits for something. This lease is only a message: it blocks nobody
=======================  =============================================================================================
"""

from __future__ import annotations

from enforcer.model.disks.resource import Device, ResourceId

VOLUME, METADATA, CHANGE = "lv-", "vg", "change"
WISHES = "wishes"  # in the place of a LUN; the name of a real one has a dash
AWAITED = "awaited"  # a wish's fact: the lease that a caller waits for. Its holder releases that first.


def child_resource(whole: ResourceId, *parts: str) -> ResourceId:
    """Return a part of a resource."""
    return ResourceId(whole.lun, (*whole.path, *parts))


def parent_resource(part: ResourceId) -> ResourceId:
    """Return the resource that a part lies in."""
    return ResourceId(part.lun, part.path[:-1])


def is_volume(resource: ResourceId) -> bool:
    """Return True for a logical volume."""
    return bool(resource.path) and resource.path[-1].startswith(VOLUME)


def is_change(resource: ResourceId) -> bool:
    """Return True for a resource that an LVM command holds while it changes a group."""
    return bool(resource.path) and resource.path[-1] in (METADATA, CHANGE)


def has_volume_extents(device: Device) -> bool:
    """Return True for a volume with a lease of its own, and for a device on top of one."""
    return any(is_volume(resource) for resource, _ in device.extents)


def is_on_volumes(device: Device) -> bool:
    """Return True if a device's names show a volume, even one whose sectors are unknown."""
    return any(map(is_volume, device.resources))


def map_name(device: Device) -> str:
    """Return the name of a map, or "" for another device."""
    return next((alias[3:] for alias in device.aliases if alias.startswith("dm:")), "")


def volume_name(device: Device) -> str:
    """Return GROUP/VOLUME, or "" for another device."""
    return next((alias[3:] for alias in device.aliases if alias.startswith("lv:")), "")
