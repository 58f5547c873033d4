# SPDX-License-Identifier: GPL-2.0-or-later
"""What other nodes hold, as this one last heard: from the store's list, or from a refusal."""

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Iterable, Mapping

from enforcer.daemon.base.portions import in_portions
from enforcer.model.disks.resource import Device, ResourceId, Resources
from enforcer.model.lease import HeldLease

OnLun = Mapping[ResourceId, HeldLease]


class OthersLeases:
    """By LUN, so that a question about one device costs no look at all leases of a cluster.

    ``changed``: the LUNs where something has changed, until that is published.
    """

    def __init__(self) -> None:
        self._leases: dict[str, dict[ResourceId, HeldLease]] = {}
        self._resources: dict[str, Resources] = {}  # of those LUNs that were asked about since their last change
        self.changed: set[str] = set()

    def on(self, lun: str) -> OnLun:
        """What others hold of one LUN."""
        return self._leases.get(lun, {})

    def meet(self, resource: ResourceId) -> bool:
        """Tell whether one of their leases meets the resource."""
        lun = resource.lun
        if lun in self._leases and lun not in self._resources:
            self._resources[lun] = Resources(self._leases[lun])
        return lun in self._resources and self._resources[lun].meet(resource)

    def meeting(self, device: Device) -> tuple[HeldLease, ...]:
        """What others hold of what the device lies on."""
        met = {
            r: held
            for lun in {own.lun for own in device.resources if self.meet(own)}
            for r, held in self.on(lun).items()
            if any(r.meets(own) for own in device.resources)
        }
        return tuple(held for _, held in sorted(met.items()))

    def learn(self, blocking: Iterable[HeldLease]) -> None:
        """These were in the way."""
        for held in blocking:
            self._leases.setdefault(held.lease.resource.lun, {})[held.lease.resource] = held
            self._change(held.lease.resource.lun)

    async def replace(
        self, leases: Iterable[HeldLease], ours: Container[ResourceId]
    ) -> AsyncIterator[tuple[str, OnLun]]:
        """The store's whole list, without this node's own. Each LUN where that changes something, and what was known
        of it before.

        ``ours``: what is held here now. That is newer than the list.
        """
        now: dict[str, dict[ResourceId, HeldLease]] = {}
        async for held in in_portions(leases):
            now.setdefault(held.lease.resource.lun, {})[held.lease.resource] = held
        async for lun in in_portions(self._leases.keys() | now.keys()):
            there, before = {r: held for r, held in now.get(lun, {}).items() if r not in ours}, self.on(lun)
            if there != before:
                self._leases.pop(lun, None)
                if there:
                    self._leases[lun] = there
                self._change(lun)
                yield lun, before

    def _change(self, lun: str) -> None:
        self.changed.add(lun)
        self._resources.pop(lun, None)
