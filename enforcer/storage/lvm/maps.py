# SPDX-License-Identifier: GPL-2.0-or-later
"""The maps of logical volumes on this node: their tables, and which have their own lease."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.storage import dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.dmtable import DmTarget
from enforcer.storage.identity import names


@dataclass(frozen=True, slots=True)
class VolumeMaps:
    """Decides how the maps of volumes are leased.

    A volume has a lease of its own, unless its group is *leased whole*: then its map takes the disks below.
    """

    disks: DiskAccess
    whole_groups: tuple[str, ...]  # masks
    reserved: Callable[[str], bool]  # a lease of all of such a LUN lets only one node write

    def is_leased_whole(self, group: str, disks: Iterable[ResourceId]) -> bool:
        """Return True if a group of this name is leased whole, on whichever disks."""
        return any(fnmatchcase(group, mask) for mask in self.whole_groups)

    def has_own_lease(self, name: str, uuid: str, disks: Iterable[ResourceId]) -> bool:
        """Return True if this map is a volume's, and has a lease of its own on these disks."""
        group = (names.lvm_names(name) or (name,))[0]
        return names.lvm_uuid(uuid) is not None and not self.is_leased_whole(group, disks)

    def targets(self, dev: DevNum) -> tuple[DmTarget, ...]:
        """List the targets of a map. The loaded table counts too: it goes live without a request.

        The two are read in the order in which a table passes through them. Raises OSError if there is no such map.
        """
        return dmtable.all_targets(self.disks, dev)


def targets_on_disks(targets: Iterable[DmTarget], disks: Container[DevNum]) -> tuple[DmTarget, ...]:
    """Select the targets that lie on these disks."""
    return tuple(
        target
        for target in targets
        if any(lower.dev in disks for lower in dmtable.lower_devices(dmtable.DmTable("", "", None, (target,))))
    )
