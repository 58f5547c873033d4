# SPDX-License-Identifier: GPL-2.0-or-later
"""The objections to a new lease that the store's own leases do not show."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass

from enforcer.model.lease import Denied, HeldLease
from enforcer.model.resource import Device, Mode, ResourceId
from enforcer.workflow.disks.grips import most_specific
from enforcer.workflow.disks.use_counts import Uses
from enforcer.workflow.leasing._peer_uses import PeerUses
from enforcer.workflow.leasing._remembered_cluster import RememberedCluster
from enforcer.workflow.leasing.holdings import Held
from enforcer.workflow.leasing.lease_need import Need
from enforcer.workflow.leasing.store_state import StoreState

#: Hears which leases were in the way of a device, before another try can be made.
RefusalListener = Callable[[Device, Collection[HeldLease]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class GrantChecks:
    """A lease's holder meets none of them, and neither does a use that has begun."""

    peers: PeerUses
    cluster: RememberedCluster
    uses: Uses
    store: StoreState
    hear_refusal: RefusalListener | None

    def new_in(self, need: Need, held: Mapping[ResourceId, Held]) -> list[ResourceId]:
        """Select the resources that this node may not use in the wanted way yet."""
        device = need.device
        if need.in_use or need.ties:
            return []
        if not self.store.adopted and (device.in_use or any(self.uses.writing(device.dev))):
            return []  # its lease is not known yet
        found = []
        for resource in device.resources:
            lease = most_specific(held, resource)
            if lease is None or held[lease].stale or held[lease].lease.mode not in (Mode.EX, need.want.mode):
                found.append(resource)
        return found

    async def against(
        self, device: Device, new: Collection[ResourceId], mode: Mode, left_s: float, *, granted: bool
    ) -> Denied | None:
        """Call it before the store is asked, and again when that has ``granted`` the leases."""
        denied = None if granted else await self.cluster.against(device, new, left_s)
        return denied or await self.peers.against(new, mode, left_s, granted=granted)
