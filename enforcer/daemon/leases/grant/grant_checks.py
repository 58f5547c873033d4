# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks for objections to a new lease that the store's own leases do not show."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass

from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.leases.grant.lease_need import LeaseNeed
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.usage.counts import UseCounts
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.lease import Denied, HeldLease

#: Receives the leases that blocked a device, before another try can be made.
RefusalListener = Callable[[Device, Collection[HeldLease]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class GrantChecks:
    """Checks of a new lease against unleased uses elsewhere, and against the remembered cluster.

    They apply neither to the holder of a lease nor to a use that has begun.
    """

    peers: PeerUses
    cluster: RememberedCluster
    uses: UseCounts
    store: StoreHealth
    on_refusal: RefusalListener

    def new_resources(self, need: LeaseNeed, held: Mapping[ResourceId, OwnLease]) -> list[ResourceId]:
        """Select the resources that this node may not use in the wanted mode yet."""
        device = need.device
        if need.in_use or need.only_adds_pools:
            return []
        if not self.store.adopted and (device.in_use or any(self.uses.writer_counts(device.dev))):
            return []  # its lease is not known yet
        found = []
        for resource in device.resources:
            lease = most_specific(held, resource)
            if lease is None or held[lease].unusable or held[lease].lease.mode not in (Mode.EX, need.terms.mode):
                found.append(resource)
        return found

    async def check(
        self, device: Device, new: Collection[ResourceId], mode: Mode, left_s: float, *, granted: bool
    ) -> Denied | None:
        """Return a refusal if a check objects to the new leases.

        Call it before the store is asked, and again when the store has ``granted`` them.
        """
        denied = None if granted else await self.cluster.check(device, new, left_s)
        return denied or await self.peers.check(new, mode, left_s, granted=granted)
