# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks that this node can write to without a lease, for the other nodes to refuse them.

Each use that is named wrongly refuses a failover if this node dies then. So the list is narrow: it has only the top of
each stack, and neither a reader, an idle map, a use that was cut or stopped, nor an open that lasts only a moment.
The leases of the store sqlite keep no other node out, so there each use counts as one without a lease.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.disk_facts import UnleasedUse, uses_in
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId, ResourceSet
from enforcer.node.run_files import read_heartbeat
from enforcer.storage import mounts
from enforcer.storage.identity.names import is_node_only
from enforcer.storage.identity.system import SWAP
from enforcer.storage.lvm.tables import is_internal
from enforcer.storage.read_only import is_read_only
from enforcer.stores.interface import StoreReader


class OwnUses:
    """The uses of this node that have no lease.

    All methods run on the daemon's loop.
    """

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        *,
        uncovered: Callable[[], Collection[DevNum] | None],
        deposed: Callable[[str], bool],
        is_shut_down: Callable[[DevNum], bool],
        root: Path,
        run_dir: Path,
        store_device: str,
        most_bytes: int,
    ) -> None:
        """Store the collaborators.

        ``uncovered()`` returns the guarded devices that the last round found in use without a lease, or None before the
        first.
        """
        self._leaving = frozenset[ResourceId]()  # leases that are about to be released under their uses
        self._store_device = os.fsencode(store_device)
        self._devices = devices
        self._leases = leases
        self._uncovered = uncovered
        self._deposed = deposed
        self._is_shut_down = is_shut_down
        self._root = root
        self._run_dir = run_dir
        self._max_bytes = most_bytes
        self._sorted_at: object = None
        self._unguarded = set[DevNum]()
        self._system = set[DevNum]()
        self._used = set[DevNum]()  # at the last check
        self._used_before = set[DevNum]()  # in the round before
        self._inherited: frozenset[UnleasedUse] | None = None
        self._fitted_for: object = None
        self._published = frozenset[UnleasedUse]()
        self._unpublished: list[ResourceId] = []

    async def inherit(self, boot_id: str, reader: StoreReader) -> None:
        """Take the uses that an earlier daemon of this boot has published.

        They stand until this one has scanned.
        """
        if self._inherited is None:
            records = (each for each in await reader.nodes() if each.holder.boot_id == boot_id)
            self._inherited = uses_in(entry for record in records for entry in record.luns)

    def status(self) -> dict[str, object]:
        return {"untold_uses": [*map(str, self._unpublished)]} if self._unpublished else {}

    def can_release(self, leases: frozenset[ResourceId]) -> bool:
        """Return True if this round has published the uses under these leases.

        The next round tries in any case.
        """
        published = leases <= self._leaving and not any(map(ResourceSet(self._unpublished).overlaps, leases))
        self._leaving = leases
        return published

    def has_data_uses(self) -> bool:
        """Return True if it has published a use that can end before the node does."""
        return not all(use.system for use in self._published)

    async def scan(self, *, same_round: bool) -> frozenset[UnleasedUse]:
        """Scan for uses, and return as many as the store has space for."""
        devices = self._devices
        await self._select_devices()
        uncovered = self._uncovered()
        suspects = self._used.union(uncovered or (), self._system, self._unguarded & devices.uses.with_older_uses())
        if self._unguarded - suspects:
            suspects |= self._unguarded & self._leases.uses.counted_devices()
        if devices.other_nodes.alone:
            suspects |= devices.uses.with_older_uses() | self._leases.uses.counted_devices()
        before = self._used_before = self._used_before if same_round else self._used
        self._used = set()
        found = set(self._inherited or ()) if uncovered is None or devices.uses.first_scan_pending else set()
        mounted: set[DevNum] | None = None
        async for dev in in_batches(suspects):
            known = devices.known.get(dev)
            if known is None or not (bare := self._unleased(known.device)) or not self._may_write(known.device):
                continue
            self._used.add(dev)
            lasts = dev in before or dev in (uncovered or ()) or known.device.system or known.device.in_use
            if not (lasts or self._leaving):
                mounted = self._leases.uses.mounted_devices() if mounted is None else mounted
                if dev not in mounted:
                    continue
            found.update([UnleasedUse(resource, bool(known.device.system)) for resource in bare])
        if (found, devices.other_nodes.nodes_by_lun()) != self._fitted_for:
            self._fitted_for = found, devices.other_nodes.nodes_by_lun()
            self._fit_to_limit(found)
        return self._published

    async def _select_devices(self) -> None:
        """Select the devices that need a check in each round. A quiet node does that only once."""
        catalogue = self._devices.catalogue
        if self._sorted_at == (now := (catalogue.changes, catalogue.guarding_changes)):
            return
        system = self._devices.catalogue.system_devices()
        below = {dev for device in system for dev in device.below}
        below.update(mounts.device_at(self._root, self._store_device))  # all nodes write to the disk of sanlock
        unguarded = [x.device for x in catalogue.known.values() if not x.guarding.guarded and x.device.dev not in below]
        self._unguarded = {
            x.dev async for x in in_batches(unguarded) if not all(is_node_only(r.lun) for r in x.resources)
        }
        self._system = self._unguarded.intersection(device.dev for device in system)
        self._sorted_at = now

    def _unleased(self, device: Device) -> list[ResourceId]:
        """List the resources of a device that have no lease.

        A name that many disks may have would refuse another node its own disk.
        """
        named = [r for r in device.resources if not is_node_only(r.lun)]
        if device.unidentified and len(named) == len(device.resources) and not device.problem:
            return []
        return [r for r in named if not (self._is_leased(r) or self._deposed(r.lun) or self._leases.is_stopped(r))]

    def _is_leased(self, resource: ResourceId) -> bool:
        held = () if self._devices.other_nodes.alone else filter(None, map(self._leases.get, resource.with_ancestors()))
        return any(x.lease.mode is not Mode.PR and x.lease.resource not in self._leaving for x in held)

    def _may_write(self, device: Device) -> bool:
        devices, dev = self._devices, device.dev
        if dev not in self._system or device.system == SWAP:
            if not (
                dev in self._system or devices.uses.older.seen_since(dev) or any(self._leases.uses.writer_counts(dev))
            ):
                return False
            if (
                devices.uses.older.is_closed(dev)
                or self._is_only_mapped(device)
                or devices.table.metadata_leases(device)
            ):
                return False
            if self._is_cut(device) or self._is_shut_down(dev):
                return False
        return not is_read_only(self._root, dev)

    def _is_only_mapped(self, device: Device) -> bool:
        """Return True if a device is open only because a map lies on it.

        The uses of a map count by its own number. But a thin pool or a mirror of LVM writes also when it is idle.
        """
        above = {each.dev: each for each in self._devices.catalogue.above(device.dev)}
        holders = (each for each in above.values() if above.keys().isdisjoint(each.below))
        maps = (
            ("dm-", "drbd") if self._devices.other_nodes.alone else "dm-"
        )  # the standby's own disk may have the same name
        return any(each.name.startswith(maps) for each in holders) and not is_internal(device)

    def _is_cut(self, device: Device) -> bool:
        known, gone = self._devices.known, self._devices.classifier.gone
        stack = [known[dev].device for dev in (device.dev, *device.below) if dev in known and dev not in gone]
        beat = read_heartbeat(self._run_dir)
        disks = [each for each in stack if not each.below]
        return all(beat is not None and each.name in beat.cut for each in disks)

    def _fit_to_limit(self, found: Collection[UnleasedUse]) -> None:
        """Choose the uses to publish within the size limit.

        If space is short, a LUN that no other node sees is named whole, and last. No use loses its place.
        """
        seen = self._devices.other_nodes.nodes_by_lun()
        if _size(found) > self._max_bytes and not self._devices.other_nodes.alone:  # sqlite knows of no other node
            found = {x if x.resource.lun in seen else x._replace(resource=ResourceId(x.resource.lun)) for x in found}
        left = self._max_bytes
        before = ResourceSet(use.resource for use in self._published)
        published = set()
        for use in sorted(
            found, key=lambda x: (not before.overlaps(x.resource), x.resource.lun not in seen, not x.system, x.resource)
        ):
            left -= _size([use])
            if left >= 0:
                published.add(use)
        self._published = frozenset(published)
        self._unpublished = sorted(use.resource for use in found if use not in published)


def _size(uses: Iterable[UnleasedUse]) -> int:
    return sum(len(use.entry()) for use in uses)
