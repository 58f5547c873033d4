# SPDX-License-Identifier: GPL-2.0-or-later
"""The objections to a new lease that the store's own leases do not show."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass

from enforcer.daemon.devices.guard.grips import most_specific
from enforcer.daemon.leases.grant.lease_need import Need
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.usage.counts import Uses
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.lease import Denied, HeldLease

#: Hears which leases were in the way of a device, before another try can be made.
RefusalListener = Callable[[Device, Collection[HeldLease]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class GrantChecks:
    """A lease's holder meets none of them, and neither does a use that has begun."""

    peers: PeerUses
    cluster: RememberedCluster
    uses: Uses
    store: StoreState
    hear_refusal: RefusalListener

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
