# SPDX-License-Identifier: GPL-2.0-or-later
"""Free the lease of a pool by evicting its holder from all members.

That includes those that the new holder has not asked for.

No storage can refuse a write to a pool. So its lease goes only when the holder has no lease of a member left. A holder
that adds a member writes the pool's lease again, so the same token proves that none has come meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Denied, HeldLease, Liveness
from enforcer.model.request_clock import during
from enforcer.model.reservations.roster import Roster, boot_of
from enforcer.model.steps import STORE
from enforcer.stores.exclusion import may_take_over, require_readable
from enforcer.stores.interface import LeaseStore
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import EnforcerError


async def evict(
    reservations: Reservations, store: LeaseStore, denied: Denied, wanted: Collection[ResourceId], budget_s: float
) -> Denied | None:
    """Do as ``Reservations.evict`` does, for a refusal that may name pools. Raises nothing.

    ``wanted`` lists the disks.
    """
    pools = [held for held in denied.blocking if is_pool(held.lease.resource.lun)]
    if not pools:
        return await reservations.evict(denied, wanted, budget_s)
    clock = asyncio.get_running_loop().time
    end = clock() + budget_s
    try:
        if not reservations.is_enabled or not all([await _is_evictable(reservations, pool, wanted) for pool in pools]):
            return denied
        leases = require_readable(await during(STORE, store.leases()))
        members = [held for held in leases if any(_is_member(held, pool) for pool in pools)]
        disks = (*(held for held in denied.blocking if held not in pools), *members)
        if unfit := tuple(held for held in disks if held.liveness is not Liveness.PREEMPTIBLE):
            return make_refusal(unfit)
        resources = {*wanted, *(held.lease.resource for held in members)}
        if disks:
            denial = await reservations.check_luns(resources)
            if denial := denial or await reservations.evict(replace(denied, blocking=disks), resources, end - clock()):
                return denial
        for pool in pools:
            await during(STORE, reservations.rosters.change(pool.lease.resource.lun, partial(_free_pool, pool)))
    except EnforcerError as error:
        return Denied.from_error(error)
    return None


async def _is_evictable(reservations: Reservations, pool: HeldLease, wanted: Collection[ResourceId]) -> bool:
    """Return True if the holder may be evicted, or has been: a cluster manager evicts live nodes."""
    if pool.liveness is Liveness.PREEMPTIBLE:
        return True
    rosters = await during(STORE, reservations.rosters.read_all())
    members = (member for resource in wanted for member in rosters.get(resource.lun, ()))
    return any(member.is_deposed and member.boot == boot_of(pool.lease.holder) for member in members)


def _is_member(held: HeldLease, pool: HeldLease) -> bool:
    lease = held.lease
    names_it = str(pool.lease.resource) in lease.facts and not is_pool(lease.resource.lun)
    return names_it and boot_of(lease.holder) == boot_of(pool.lease.holder) and not may_take_over(held)


def _free_pool(pool: HeldLease, roster: Roster) -> Roster:
    return roster.without_leases(held for held in roster.leases if held.lease == pool.lease)
