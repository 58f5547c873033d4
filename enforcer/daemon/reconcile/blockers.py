# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the records of silent boots that block a disk of this node, and are no leases. It is only for findings."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.model.disks.disk_facts import LEFT
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import HeldLease, Holder, Lease, Liveness, NodeRecord
from enforcer.model.reservations.roster import Boot, RosterRole, boot_of
from enforcer.stores.interface import EstimatesAbsences, LeaseStore
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import EnforcerError

_LIMIT_S = 2.0


class BlockerFinder:
    """Finds the blocking records of silent boots.

    It reads the store only on request, and only if the last round has seen a silent node or a conflict.
    """

    def __init__(
        self,
        me: Holder,
        store: LeaseStore,
        state: StoreHealth,
        devices: Catalogue,
        conflicts: ConflictTracker,
        uses: PeerUses,
    ) -> None:
        self._me, self._store, self._state = me, store, state
        self._devices, self._conflicts, self._uses = devices, conflicts, uses
        self._found: Sequence[HeldLease] = ()

    async def as_leases(self) -> Sequence[HeldLease]:
        """List conflict reports, uses without a lease and entries of rosters. A silent store leaves the last list."""
        if not self._state.error:
            with contextlib.suppress(EnforcerError, TimeoutError):
                async with asyncio.timeout(_LIMIT_S):
                    self._found = await self._find()
        return self._found

    async def _find(self) -> list[HeldLease]:
        if not self._conflicts.known and all(each.live for each in await self._as_peers(self._uses.records)):
            return []
        store = self._store
        records = await store.nodes()
        live = {boot_of(self._me), *(boot_of(x.holder) for x in await self._as_peers(records) if x.live)}
        reports = [((x.node, x.boot_id), x.resource) for x in self._conflicts.known]
        found = [_as_lease(*each, Liveness.STRANDED) for each in reports if each[0] not in live]
        silent = [x for x in records if boot_of(x.holder) not in live and LEFT not in x.luns]
        uses = await self._uses.data_uses(silent, self._is_enforced)
        found += (_as_lease(*each, Liveness.STRANDED) for each in uses)
        for lun, members in (await store.rosters().read_all() if isinstance(store, HasRosters) else {}).items():
            if writers := {x.boot for x in members if x.role in (RosterRole.WRITER, RosterRole.BARRED)} - live:
                writers -= {boot_of(held.lease.holder) for held in await store.leases(lun)}
                found += (_as_lease(boot, ResourceId(lun), Liveness.PREEMPTIBLE) for boot in writers)
        fenced = await store.fences() if found else {}
        return [x for x in found if boot_of(x.lease.holder) not in fenced and self._is_enforced(x.lease.resource)]

    async def _as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        return await self._store.as_peers(records) if isinstance(self._store, EstimatesAbsences) else records

    def _is_enforced(self, resource: ResourceId) -> bool:
        guardings = (self._devices.known[dev].guarding for dev in self._devices.overlapping(resource))
        return is_pool(resource.lun) or any(each.guarded and not each.audit for each in guardings)


def _as_lease(boot: Boot, resource: ResourceId, liveness: Liveness) -> HeldLease:
    return HeldLease(Lease(resource, Mode.EX, Holder(*boot, ""), 0, ""), liveness)
