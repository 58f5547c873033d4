# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the map of a volume with its group, and decides which table an idle map should get. No I/O."""

from __future__ import annotations

from enforcer.daemon.devices.guard.volume_loads import VolumeTable
from enforcer.daemon.lvm.groups import Seen
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.metadata import Volume


def fits(table: VolumeTable, seen: Seen) -> bool:
    """Tell whether the map leads only where the group has its volume. It may be shorter; an error table never fits."""
    disks = {dev: seen.disks.get(dev) or "no label" for dev in table.disks}
    return table.stretches != [] and any(
        tables.fits(table.stretches, table.uuid, disks, group)
        and not tables.became_part(table.volume, table.uuid, group)
        for group in seen.states
    )


def is_behind(table: VolumeTable, seen: Seen) -> bool:
    """Tell whether a map that fits should get another table all the same."""
    if not seen.complete or is_being_changed(table, seen):
        return False
    if _has_name_of_another(table, seen):
        return True
    volume = plain_volume(table, seen)
    if volume is None:
        return False
    mapped = sum(each.length for each in table.stretches or ())
    return table.two_tables or mapped != sum(each.length for each in volume.segments)


def is_being_changed(table: VolumeTable, seen: Seen) -> bool:
    """Tell whether a command has loaded a table for the next state of the group, and has yet to commit that."""
    return table.two_tables and len(seen.states) > 1


def plain_volume(table: VolumeTable, seen: Seen) -> Volume | None:
    """Find the volume whose table the map may get; None if it is gone, or if only LVM can activate it."""
    if not seen.states or seen.states[0].uuid != table.uuid.vg or table.uuid.layer:
        return None
    volume = seen.states[0].by_uuid.get(table.uuid.lv)
    return volume if volume and seen.states[0].is_plain(volume) and not _has_name_of_another(table, seen) else None


def _has_name_of_another(table: VolumeTable, seen: Seen) -> bool:
    """After lvrename, a map keeps its name. Whoever opens it means the volume that has this name now, if any."""
    named = seen.states[0].volumes.get(table.volume)
    return named is not None and named.uuid != table.uuid.lv and not tables.is_part(table.map_name, table.uuid)
