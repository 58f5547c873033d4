# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's leases as the guard table needs them, and which lease covers which use."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from enum import StrEnum

from enforcer.model.disks.extents import Extents, within
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume


class GuardLeaseState(StrEnum):
    """State of this node's lease on one resource, for the guard table."""

    LIVE = "live"
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class GuardLease:
    """Lease state for the guard table."""

    state: GuardLeaseState
    token: int
    unusable: bool = False  # cached blocks of it are not to be trusted yet: whoever comes must ask
    shared: bool = False  # other nodes write there too, so the daemon judges every open
    extents: Extents = ()
    raw: bool = False  # taken for a program that has opened the device, or left over from maps that are gone
    read_only: bool = False  # a lease of readers. It opens nothing in the guard's table: they pass by their own
    waiver: bool = False  # the deadline does not count for a device that this node writes to anyway


def covers_extents(held: ResourceId, lease: GuardLease, wanted: ResourceId, extents: Extents) -> bool:
    """Return True if a lease that covers ``wanted`` by name also covers these extents of it.

    A disk that was only leased to be written to does not cover its volumes: nobody has compared their maps with their
    group, and a use of one would keep all other nodes from the disk.
    """
    if not extents or not is_volume(wanted):
        return True
    if is_volume(held):
        return not lease.extents or within(extents, lease.extents)
    return not lease.raw


def covers(held: ResourceId, wanted: ResourceId) -> bool:
    """True if holding ``held`` is enough to use ``wanted``: the same, or the whole that it is a part of."""
    return held.lun == wanted.lun and wanted.path[: len(held.path)] == held.path


def most_specific(held: Container[ResourceId], wanted: ResourceId) -> ResourceId | None:
    """Return the narrowest held resource that covers ``wanted``, for which its uses are counted.

    It costs no more if much is held, as long as ``held`` is a set or a mapping.
    """
    if not held:
        return None
    if wanted in held:
        return wanted
    for whole in reversed(wanted.with_ancestors()[:-1]):
        if whole in held:
            return whole
    return None
