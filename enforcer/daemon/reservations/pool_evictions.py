# SPDX-License-Identifier: GPL-2.0-or-later
"""Frees the lease of a pool by evicting its holder from all members, also from those that the taker has not asked for.

No storage can refuse a write to a pool. So its lease goes only when the holder has no lease of a member left. A holder
that adds a member writes the pool's lease anew, so the same token proves that none has come meanwhile.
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
from enforcer.stores.claims import all_readable, may_take_over, refusal
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError


async def evict(
    reservations: Reservations, store: LeaseStore, denied: Denied, wanted: Collection[ResourceId], budget_s: float
) -> Denied | None:
    """Do as ``Reservations.evict`` does, for a refusal that may name pools. ``wanted``: the disks. Raises nothing."""
    pools = [held for held in denied.blocking if is_pool(held.lease.resource.lun)]
    if not pools:
        return await reservations.evict(denied, wanted, budget_s)
    clock = asyncio.get_running_loop().time
    end = clock() + budget_s
    try:
        if not reservations.wanted or not all([await _is_beaten(reservations, pool, wanted) for pool in pools]):
            return denied
        leases = all_readable(await during(STORE, store.leases()))
        members = [held for held in leases if any(_is_member(held, pool) for pool in pools)]
        disks = (*(held for held in denied.blocking if held not in pools), *members)
        if unfit := tuple(held for held in disks if held.liveness is not Liveness.PREEMPTIBLE):
            return refusal(unfit)
        resources = {*wanted, *(held.lease.resource for held in members)}
        if disks:
            trouble = await reservations.look(resources)
            if trouble := trouble or await reservations.evict(
                replace(denied, blocking=disks), resources, end - clock()
            ):
                return trouble
        for pool in pools:
            await during(STORE, reservations.rosters.change(pool.lease.resource.lun, partial(_freeing, pool)))
    except EnforcerError as error:
        return Denied.by(error)
    return None


async def _is_beaten(reservations: Reservations, pool: HeldLease, wanted: Collection[ResourceId]) -> bool:
    """Tell whether the holder may be evicted, or has been: a cluster manager evicts nodes that live."""
    if pool.liveness is Liveness.PREEMPTIBLE:
        return True
    rosters = await during(STORE, reservations.rosters.all())
    members = (member for resource in wanted for member in rosters.get(resource.lun, ()))
    return any(member.deposed and member.boot == boot_of(pool.lease.holder) for member in members)


def _is_member(held: HeldLease, pool: HeldLease) -> bool:
    lease = held.lease
    names_it = str(pool.lease.resource) in lease.facts and not is_pool(lease.resource.lun)
    return names_it and boot_of(lease.holder) == boot_of(pool.lease.holder) and not may_take_over(held)


def _freeing(pool: HeldLease, roster: Roster) -> Roster:
    return roster.freeing(held for held in roster.leases if held.lease == pool.lease)
