# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node holds, as far as the guard's table needs it, and which lease covers which use."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from enum import StrEnum

from enforcer.model.resource import ResourceId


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
    shared: bool = False  # other nodes may have it too: it covers a cluster filesystem alone


def covers(held: ResourceId, wanted: ResourceId) -> bool:
    """True if holding ``held`` is enough to use ``wanted``: the same, or the whole that it is a part of."""
    return held.lun == wanted.lun and wanted.path[: len(held.path)] == held.path


def most_specific(held: Container[ResourceId], wanted: ResourceId) -> ResourceId | None:
    """The narrowest held resource that covers ``wanted``: the one that its uses are counted for.

    It costs no more if much is held, as long as ``held`` is a set or a mapping.
    """
    if wanted in held:
        return wanted
    for length in range(len(wanted.path) - 1, -1, -1):
        whole = ResourceId(wanted.lun, wanted.path[:length])
        if whole in held:
            return whole
    return None
