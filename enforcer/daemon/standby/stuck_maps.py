# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the maps of another node's volumes that cannot follow their group here. A failover would get no good table."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from shlex import quote

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.lvm.comparison import plain_volume
from enforcer.daemon.lvm.idle_maps import StuckMap
from enforcer.daemon.lvm.old_maps import StaleMap
from enforcer.daemon.standby.stacks import PeerStack
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import VOLUME
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.storage.identity import names
from enforcer.storage.lvm import tables


class StuckMaps:
    """Finds stuck maps from the last reload that was tried, and reads no disk.

    ``are_copies`` is True if a rule calls these LUNs copies.
    """

    def __init__(
        self,
        node: str,
        devices: Catalogue,
        stuck: Callable[[], Mapping[DevNum, StuckMap]],
        are_copies: Callable[[Collection[ResourceId]], bool],
    ) -> None:
        self._node, self._devices, self._stuck, self._are_copies = node, devices, stuck, are_copies

    def obstacle(self, stack: PeerStack) -> Obstacle | None:
        """Name the first such map. The LUN of a lease is no guide, because the volume may have left the map's."""
        for dev, left in self._stuck().items():
            known, volumes = self._devices.known.get(dev), _volumes_of(left.behind)
            for lease in (each for each in stack.leases if volumes.intersection(each.resource.path)):
                if known and self._are_copies(known.device.resources) is self._are_copies([lease.resource]):
                    reason, remedy = self._reason_and_remedy(left)
                    message = (
                        f"the map of {left.behind.table.name} on {self._node} cannot follow its group, because {reason}"
                    )
                    return Obstacle.for_lease(lease, ObstacleCause.MAP, message, remedy)
        return None

    def _reason_and_remedy(self, left: StuckMap) -> tuple[str, str]:
        (table, seen), node = left.behind, self._node
        if not seen.complete:
            return (
                "a disk of the group is missing",
                f"map all disks of {table.group} to {node}, and scan for them there",
            )
        group, name = seen.states[0], quote(table.map_name)
        volume, named = group.by_uuid.get(table.uuid.lv), group.volumes.get(table.volume)
        if volume is None or named not in (None, volume) or tables.became_part(table.volume, table.uuid, group):
            return "the volume was replaced", f"on {node}: dmsetup remove {name}, and activate the plain volumes again"
        if plain_volume(table, seen) is None:
            remedy = f"remove the snapshot, or let the move end; or on {node}: dmsetup remove {name}"
            return "the volume has a snapshot, is being moved, or is not linear or striped", remedy
        if left.is_open:
            return "it is open", f"on {node}, end its reader: fuser -v /dev/mapper/{name}"
        return "its reload has failed", f"for the cause, on {node}: journalctl -u enforcerd"


def _volumes_of(behind: StaleMap) -> set[str]:
    """List what leases call the volume of a map, the volume that has its name now, and the parts of both."""
    table, uuids = behind.table, {behind.table.uuid.lv}
    for group in behind.snapshot.states[:1]:
        meant = (group.by_uuid.get(table.uuid.lv), group.volumes.get(table.volume))
        if group.uuid == table.uuid.vg or group.name == table.group:
            uuids.update(part.uuid for volume in filter(None, meant) for part in group.parts(volume))
    return {VOLUME + names.sanitise(uuid) for uuid in uuids}
