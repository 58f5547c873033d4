# SPDX-License-Identifier: GPL-2.0-or-later
"""The record of a lease that was released with its filesystem unmounted.

Every later grant of the lease ends the record.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from enforcer.model.disks import extents
from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import ResourceId


@dataclass(frozen=True, slots=True)
class CleanRelease:
    """The record of one clean release.

    ``state`` is that of the filesystem, in the terms of ``storage/marks/recovery.py``. ``at`` is RFC 3339, for people.
    """

    resource: ResourceId
    node: str
    at: str
    state: str
    extents: Extents = ()

    def is_touched_by(self, resource: ResourceId, sectors: Extents) -> bool:
        """Return True if a lease of that resource lets its holder write to this filesystem."""
        same_lun = self.resource.lun == resource.lun
        return self.resource.overlaps(resource) or (same_lun and extents.overlap(self.extents, sectors))

    def to_release(self, token: int) -> Release:
        """Make the release that leaves this record."""
        return Release(self.resource, token, self)

    def as_json(self) -> dict[str, str]:
        """Return the record as a store keeps it."""
        fields = {"resource": str(self.resource), "node": self.node, "at": self.at, "state": self.state}
        return {**fields, "extents": extents.show(self.extents)}


class Release(NamedTuple):
    """One lease to release, and the record that it leaves."""

    resource: ResourceId
    token: int
    clean: CleanRelease | None = None


def read(record: Mapping[str, object]) -> CleanRelease | None:
    """Parse :meth:`CleanRelease.as_json`. An unreadable record is None, and so gives no veto."""
    try:
        resource, node, at, state, sectors = (
            str(record[key]) for key in ("resource", "node", "at", "state", "extents")
        )
        return CleanRelease(ResourceId.parse(resource), node, at, state, extents.parse(sectors) if sectors else ())
    except (KeyError, ValueError, TypeError):
        return None
