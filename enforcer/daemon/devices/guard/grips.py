# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node holds, as far as the guard's table needs it, and which lease covers which use."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from enum import StrEnum

from enforcer.model.disks.extents import Extents, within
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume


class Hold(StrEnum):
    """What this node has of one resource, as the guard table needs it."""

    LIVE = "live"
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class Grip:
    """A held resource as the guard table needs it."""

    hold: Hold
    token: int
    stale: bool = False  # cached blocks of it are not to be trusted yet: whoever comes must ask
    shared: bool = False  # other nodes write there too, so the daemon judges every open
    extents: Extents = ()
    raw: bool = False  # taken for a program that has opened the device, or left over from maps that are gone
    reads: bool = False  # a lease of readers. It opens nothing in the guard's table: they pass by their own
    waiver: bool = False  # the deadline does not count for a device that this node writes to anyway


def reaches(held: ResourceId, grip: Grip, wanted: ResourceId, extents: Extents) -> bool:
    """Whether a lease that covers ``wanted`` by its name is enough for these extents of it.

    A disk that was only leased to be written to does not cover its volumes: nobody has compared their maps with their
    group, and a use of one would keep all other nodes from the disk.
    """
    if not extents or not is_volume(wanted):
        return True
    if is_volume(held):
        return not grip.extents or within(extents, grip.extents)
    return not grip.raw


def covers(held: ResourceId, wanted: ResourceId) -> bool:
    """True if holding ``held`` is enough to use ``wanted``: the same, or the whole that it is a part of."""
    return held.lun == wanted.lun and wanted.path[: len(held.path)] == held.path


def most_specific(held: Container[ResourceId], wanted: ResourceId) -> ResourceId | None:
    """The narrowest held resource that covers ``wanted``: the one that its uses are counted for.

    It costs no more if much is held, as long as ``held`` is a set or a mapping.
    """
    if not held:
        return None
    if wanted in held:
        return wanted
    for whole in reversed(wanted.wholes()[:-1]):
        if whole in held:
            return whole
    return None
