# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds where a volume's table leads, and compares that with its group's metadata. No I/O.

LVM puts three targets right on disks: linear, striped, and mirror for pvmove. Their parameters are in
Documentation/admin-guide/device-mapper/ and drivers/md/dm-raid1.c of Linux. All sizes are sectors of 512 bytes.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from enforcer.model.disks.extents import Extents, union
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import volume_name
from enforcer.storage.dmtable import DmTarget, split_args
from enforcer.storage.identity.names import LvmUuid, lvm_names
from enforcer.storage.lvm.metadata import Segment, Volume, VolumeGroupMetadata

_NOWHERE = frozenset({"error", "zero"})
_PASSIVE = _NOWHERE | {"linear", "striped"}
# Strings that LVM reserves for the names of hidden parts: lvm(8), "valid names", and lib/misc/lvm-string.c
_PART = re.compile(
    r"_(cdata|cmeta|corig|cpool|cvol|wcorig|mimage|mlog|rimage|rmeta|tdata|tmeta|vdata|imeta|iorig|pmspare|vorigin)"
)


class MappedSegment(NamedTuple):
    """One target, in the terms of ``metadata.Segment``."""

    start: int
    length: int
    chunk: int
    areas: tuple[tuple[DevNum, int], ...]


#: None for a table that may lead anywhere on the devices below it.
MappedSegments = Sequence[MappedSegment] | None


def is_internal(device: Device) -> bool:
    """Return True for a map that LVM keeps below a volume, such as a thin pool's data.

    A snapshot's origin is another example.

    The daemon avoids opening it. A deactivation passes over such a map if it is open, and leaves it behind
    (_dm_tree_deactivate_children in LVM2's libdm-deptree.c).
    """
    maps = (lvm_names(alias[3:]) for alias in device.aliases if alias.startswith("dm:"))
    named = next(maps, None) if volume_name(device) else None
    if named is None:
        return False
    _, volume, layer = named
    return bool(layer or _PART.search(volume) or volume.startswith("pvmove"))


def writes_by_itself(targets: Iterable[DmTarget]) -> bool:
    """Return False if the map only passes on what somebody writes to it."""
    return any(target.type not in _PASSIVE for target in targets)


def is_error_table(targets: Sequence[DmTarget]) -> bool:
    """Return True for an error table."""
    return {target.type for target in targets} == {"error"}


def targets_for(volume: Volume, disks: Mapping[str, DevNum]) -> tuple[DmTarget, ...]:
    """Build the table of a plain volume. ``disks``: the device of each UUID."""
    targets = []
    for each in volume.segments:
        areas = " ".join(f"{disks[uuid]} {first}" for uuid, first in each.areas)
        kind, params = ("striped", f"{each.stripes} {each.chunk} {areas}") if each.chunk else ("linear", areas)
        targets.append(DmTarget(each.start, each.length, kind, params.encode()))
    return tuple(targets)


def error_targets(table: Sequence[MappedSegment]) -> tuple[DmTarget, ...]:
    """Build an error table of the same size, on the same disks.

    Since Linux 6.7, an error target may name a device, which the map then holds (drivers/md/dm-target.c). So the map
    keeps its resources and its rule, also for the next daemon, and whoever wants to use it must still ask.
    """
    targets, at = [], 0
    for each in table:
        length = each.length // len(each.areas)
        for dev, _ in each.areas:
            targets.append(DmTarget(at, length, "error", f"{dev} 0".encode()))
            at += length
    return tuple(targets)


def mapped_segments(targets: Iterable[DmTarget], paths: Mapping[bytes, DevNum] | None = None) -> MappedSegments:
    """Convert targets to segments; None if the table may lead anywhere.

    ``paths`` has the devices that the table names by a path.
    """
    try:
        return [_parse_target(target, paths or {}) for target in targets if target.type not in _NOWHERE]
    except (ValueError, IndexError):
        return None


def _parse_target(target: DmTarget, paths: Mapping[bytes, DevNum]) -> MappedSegment:
    words = split_args(target.params)
    if target.type == "linear":
        count, chunk, at = 1, 0, 0
    elif target.type == "striped":
        count, chunk, at = _number(words[0]), _number(words[1]), 2
    elif target.type == "mirror" and words[0] == b"core":  # any other log is on a device
        at = 3 + _number(words[1])
        count, chunk = _number(words[at - 1]), 0
    else:
        raise ValueError(target.type)
    areas = tuple(
        (paths.get(words[n]) or DevNum.parse(words[n].decode()), _number(words[n + 1]))
        for n in range(at, at + 2 * count, 2)
    )
    return MappedSegment(target.start, target.length, chunk if count > 1 else 0, areas)


def _number(word: bytes) -> int:
    if not word.isdigit():
        raise ValueError(word)
    return int(word)


def extents_on(table: MappedSegments, dev: DevNum, place: tuple[int, int]) -> Extents:
    """Return the sectors of a LUN that the table reaches through one device.

    ``place`` is the start and size of that device.
    """
    if table is None:
        return union([place])
    return union(
        (place[0] + first, each.length // (len(each.areas) if each.chunk else 1))
        for each in table
        for below, first in each.areas
        if below == dev
    )


def matches_metadata(
    table: MappedSegments, uuid: LvmUuid, disks: Mapping[DevNum, str], group: VolumeGroupMetadata
) -> bool:
    """Return True if all that the table maps on ``disks`` is where the group has this volume.

    ``disks`` maps devices to UUIDs. The table may be shorter than the volume.
    """
    volume = group.by_uuid.get(uuid.lv)
    if volume is None or table is None or uuid.vg != group.uuid:
        return False
    if volume.name in group.in_snapshots and not uuid.layer:
        return False  # a write would pass the snapshot by
    if volume.kind == "cache-pool" and not any(volume.name in other.made_of for other in group.volumes.values()):
        # To wipe an unused cache pool, LVM maps its metadata under the pool's UUID (lib/activate/dev_manager.c).
        volume = next((part for part in group.parts(volume) if part.name.endswith("_cmeta")), volume)
    for each in table:
        areas = tuple((disks[dev], first) if dev in disks else ("", 0) for dev, first in each.areas)
        on_disks = any(dev in disks for dev, _ in each.areas)
        if on_disks and not _matches_segments(Segment(each.start, each.length, each.chunk, areas), volume.segments):
            return False
    return True


def is_part(map_name: str, uuid: LvmUuid) -> bool:
    """Return True if a map may be a hidden part or a layer of a volume."""
    return bool(uuid.layer or _PART.search(map_name))


def became_part(mapped_as: str, uuid: LvmUuid, group: VolumeGroupMetadata) -> bool:
    """Return True if a volume that was activated as ``mapped_as`` is now a hidden part of another.

    lvconvert can make a volume part of a pool or a cache, and leave its UUID and its sectors as they are.
    """
    volume = group.by_uuid.get(uuid.lv)
    if volume is None or volume.visible or uuid.layer:
        return False
    # If the map already had the name of a part, lvrename has only renamed that part.
    return mapped_as != volume.name and not _PART.search(mapped_as)


def _matches_segments(mapped: Segment, segments: Sequence[Segment]) -> bool:
    """Return True if the segments describe the mapped one.

    LVM joins and splits segments without moving anything, so one target may span several.
    """
    at, end = mapped.start, mapped.start + mapped.length
    while at < end:
        index = bisect_right(segments, at, key=lambda segment: segment.start) - 1
        if index < 0 or at >= segments[index].start + segments[index].length:
            return False
        segment = segments[index]
        ours, theirs = _locations_at(mapped, at), _locations_at(segment, at)
        if mapped.chunk != segment.chunk or not (ours == theirs if mapped.chunk else set(ours) <= set(theirs)):
            return False
        at = segment.start + segment.length
    return True


def _locations_at(segment: Segment, at: int) -> list[tuple[str, int]]:
    return [(disk, first + (at - segment.start) // segment.stripes if disk else 0) for disk, first in segment.areas]
