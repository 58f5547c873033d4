# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases of other nodes, as last seen in the store's list or in a refusal."""

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Iterable, Mapping

from enforcer.daemon.base.batches import in_batches
from enforcer.model.disks.resource import Device, ResourceId, ResourceSet
from enforcer.model.lease import HeldLease

LeasesOnLun = Mapping[ResourceId, HeldLease]


class PeerLeases:
    """Other nodes' leases, indexed by LUN, so that a query for one device need not scan them all.

    ``changed``: the LUNs where something has changed, until that is published.
    """

    def __init__(self) -> None:
        self._leases: dict[str, dict[ResourceId, HeldLease]] = {}
        self._resources: dict[str, ResourceSet] = {}  # of those LUNs that were asked about since their last change
        self.changed: set[str] = set()

    def on_lun(self, lun: str) -> LeasesOnLun:
        """Return the other nodes' leases on one LUN."""
        return self._leases.get(lun, {})

    def overlaps(self, resource: ResourceId) -> bool:
        """Return True if one of their leases overlaps the resource."""
        lun = resource.lun
        if lun in self._leases and lun not in self._resources:
            self._resources[lun] = ResourceSet(self._leases[lun])
        return lun in self._resources and self._resources[lun].overlaps(resource)

    def overlapping(self, device: Device) -> tuple[HeldLease, ...]:
        """Return the other nodes' leases of what the device lies on."""
        found = {
            r: held
            for lun in {own.lun for own in device.resources if self.overlaps(own)}
            for r, held in self.on_lun(lun).items()
            if any(r.overlaps(own) for own in device.resources)
        }
        return tuple(held for _, held in sorted(found.items()))

    def add_blocking(self, blocking: Iterable[HeldLease]) -> None:
        """Add the blocking leases of a refusal."""
        for held in blocking:
            self._leases.setdefault(held.lease.resource.lun, {})[held.lease.resource] = held
            self._mark_changed(held.lease.resource.lun)

    async def replace(
        self, leases: Iterable[HeldLease], ours: Container[ResourceId]
    ) -> AsyncIterator[tuple[str, LeasesOnLun]]:
        """Replace all leases by the store's whole list, without this node's own.

        Yields each LUN for which that changes something, with what was known of it before. ``ours``: the resources held
        here now, which is newer than the list.
        """
        now: dict[str, dict[ResourceId, HeldLease]] = {}
        async for held in in_batches(leases):
            now.setdefault(held.lease.resource.lun, {})[held.lease.resource] = held
        async for lun in in_batches(self._leases.keys() | now.keys()):
            current, before = {r: held for r, held in now.get(lun, {}).items() if r not in ours}, self.on_lun(lun)
            if current != before:
                self._leases.pop(lun, None)
                if current:
                    self._leases[lun] = current
                self._mark_changed(lun)
                yield lun, before

    def _mark_changed(self, lun: str) -> None:
        self.changed.add(lun)
        self._resources.pop(lun, None)
