# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the map of a volume with its group, and decides which table an idle map should get. No I/O."""

from __future__ import annotations

from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.lvm.groups import GroupSnapshot
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.metadata import Volume


def fits(table: VolumeTable, snapshot: GroupSnapshot) -> bool:
    """Return True if the map leads only where the group has its volume.

    It may be shorter; an error table never fits.
    """
    disks = {dev: snapshot.disks.get(dev) or "no label" for dev in table.disks}
    return table.stretches != [] and any(
        tables.matches_metadata(table.stretches, table.uuid, disks, group)
        and not tables.became_part(table.volume, table.uuid, group)
        for group in snapshot.states
    )


def is_behind(table: VolumeTable, snapshot: GroupSnapshot) -> bool:
    """Return True if a map that fits should get another table all the same."""
    if not snapshot.complete or is_being_changed(table, snapshot):
        return False
    if _has_name_of_another(table, snapshot):
        return True
    volume = plain_volume(table, snapshot)
    if volume is None:
        return False
    mapped = sum(each.length for each in table.stretches or ())
    return table.two_tables or mapped != sum(each.length for each in volume.segments)


def is_being_changed(table: VolumeTable, snapshot: GroupSnapshot) -> bool:
    """Return True if a command has loaded a table for the group's next, uncommitted state."""
    return table.two_tables and len(snapshot.states) > 1


def plain_volume(table: VolumeTable, snapshot: GroupSnapshot) -> Volume | None:
    """Find the volume whose table the map may get; None if it is gone, or if only LVM can activate it."""
    if not snapshot.states or snapshot.states[0].uuid != table.uuid.vg or table.uuid.layer:
        return None
    volume = snapshot.states[0].by_uuid.get(table.uuid.lv)
    return (
        volume if volume and snapshot.states[0].is_plain(volume) and not _has_name_of_another(table, snapshot) else None
    )


def _has_name_of_another(table: VolumeTable, snapshot: GroupSnapshot) -> bool:
    """Return True if the map's name now belongs to another volume.

    After lvrename, a map keeps its name. Whoever opens it means the volume that has this name now, if any.
    """
    named = snapshot.states[0].volumes.get(table.volume)
    return named is not None and named.uuid != table.uuid.lv and not tables.is_part(table.map_name, table.uuid)
