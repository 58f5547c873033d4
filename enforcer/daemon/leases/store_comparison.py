# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares the leases in the store with those that this node knows, its own and the others'."""

from __future__ import annotations

import logging

from enforcer.daemon.base.batches import BATCH_SIZE, in_batches
from enforcer.daemon.checks.caches import CacheInvalidator
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.leases.grant.adoption import is_disk
from enforcer.daemon.leases.grant.peer_leases import LeasesOnLun
from enforcer.daemon.leases.holdings import granted_ns
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.model import lifecycle
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import AWAITED, is_volume
from enforcer.model.lease import TAKEN_OVER, Guarantee, HeldLease
from enforcer.stores.interface import StoreReader

log = logging.getLogger(__name__)
_FEW = 2  # of the volumes in flux, so many are compared at once
_SETTLED_NS = ROUND_S * SECOND_NS


class StoreComparison:
    """Reconciles the ledger with the store.

    All methods run on the daemon's loop, and raise StoreUnavailable.
    """

    def __init__(
        self, client: LeaseClient, ledger: LeaseLedger, mark_checker: MarkChecker, invalidator: CacheInvalidator
    ) -> None:
        self._client = client
        self._store = client.store
        self._ledger = ledger
        self._held = ledger.held
        self._others = ledger.others
        self._locks = ledger.locks
        self._mark_checker = mark_checker
        self._invalidator = invalidator
        self._deferred = set[ResourceId]()  # by the last round

    async def refresh(self, snapshot: StoreReader | None = None) -> tuple[HeldLease, ...]:
        """Learn what others hold, and return the store's leases. Raises StoreUnavailable.

        ``snapshot`` is a read of the store that has just been made.
        """
        snapshot = snapshot or self._store
        everything = await snapshot.leases()
        wishes = self._client.wishes_of_others(everything)
        self._ledger.wished = frozenset(ResourceId.parse(w.facts[AWAITED]) for w in wishes if AWAITED in w.facts)
        stored, theirs = dict[ResourceId, tuple[int, Guarantee]](), list[HeldLease]()
        async for known in in_batches(everything):
            if not is_disk(known.lease.resource):
                continue
            if self._client.is_mine(known):
                stored[known.lease.resource] = known.lease.token, known.lease.guarantee
                if known.liveness in TAKEN_OVER and known.lease.mode is Mode.EX:
                    self._held.forfeit([known.lease.resource])
            else:
                theirs.append(known)
        differing = stored.keys() - self._held.keys() | {
            r for r, held in self._held.items() if stored.get(r) != (held.lease.token, held.lease.guarantee)
        }
        # A burst of grants or releases overtakes the read. Most of these differences are gone by the next round.
        self._deferred = set(sorted(filter(self._is_in_flux, differing - self._deferred))[_FEW:])
        for resource in differing - self._deferred:
            await self._reconcile(resource)
        last_grants = self._ledger.last_grants = await snapshot.last_grants()
        async for lun, before in self._others.replace(theirs, self._held):
            current = self._others.on_lun(lun)
            self._mark_checker.on_leases_changed(lun, before, current)
            if _grants(before) - _grants(current):
                self._invalidator.invalidate_for_readers({lun})
            if len(self._others.changed) >= BATCH_SIZE:
                self._ledger.publish()
        self._mark_checker.forget_gone()
        self._invalidator.invalidate_for_readers(
            self._invalidator.newly_granted_to_others(last_grants, self._client.me.node)
        )
        self._ledger.publish()
        return everything

    def _is_in_flux(self, resource: ResourceId) -> bool:
        """Return True for a volume whose lease may have come or gone since the read."""
        held = self._held.get(resource)
        is_settled = held is not None and held.state.live and self._locks.now_ns() - granted_ns(held) > _SETTLED_NS
        return is_volume(resource) and not is_settled

    async def _reconcile(self, resource: ResourceId) -> None:
        """Resolve a disagreement with the store about one of our resources.

        The store is right, and the stricter side wins.
        """
        async with self._locks.lock(frozenset({resource}), "a comparison with the lease store"):
            found = [
                k.lease
                for k in await self._store.leases(resource.lun)
                if self._client.is_mine(k) and k.lease.resource == resource
            ]
            held, lease = self._held.get(resource), found[0] if found else None
            if lease is not None and held is None:
                log.info("%s: a late grant is picked up, to be released", resource)
            elif lease is None and held is not None and held.state.live:
                log.critical("%s: the store does not know our lease (token %d)", resource, held.lease.token)
            if lease is None:
                self._mark_checker.clean_releases.drop(resource)  # another node may have had the disk since
            self._held.apply_event(resource, lifecycle.StoreRead(lease.token if lease else None), lease)
            self._ledger.publish()


def _grants(held: LeasesOnLun) -> set[tuple[ResourceId, int]]:
    """Name each lease. The volumes of a joint grant have one token, and end one by one."""
    return {(resource, each.lease.token) for resource, each in held.items()}
