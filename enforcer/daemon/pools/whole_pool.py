# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives md and ZFS no member of a pool while another node holds one.

They would start without that disk. The lease of the pool does not show all such disks. A program may have opened one
after the pool had stopped, and 0.3.0 releases the pool before a late member. btrfs and LVM need no such check, because
they get all members in one grant.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import compress

from enforcer.daemon.devices.pool_members import PoolMembers
from enforcer.daemon.leases.grant.adoption import is_disk
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.readings import PoolReader
from enforcer.daemon.pools.stage import TOOLS
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.pools import Pool, PoolKind, is_pool
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.lease import Denied, Granted, HeldLease, Liveness
from enforcer.model.request_clock import during
from enforcer.model.steps import STORE
from enforcer.stores.exclusion import may_take_over
from enforcer.stores.refusals import make_refusal

_LABELS = {PoolKind.MD: "linux_raid_member", PoolKind.ZFS: "zfs_member"}  # their types, for wipefs
_MAX_CONCURRENT_READS = 64  # disks that one check reads


class WholePoolCheck:
    """Wraps the grant of a member with a check that no other node holds a member of its pool."""

    def __init__(self, client: LeaseClient, leases: Leases, members: PoolMembers, readings: PoolReader) -> None:
        self._client = client
        self._leases = leases
        self._members = members
        self._readings = readings
        self._unchecked: set[Pool] = set()  # no check has passed since their start began
        self._blockers: dict[Pool, set[ResourceId]] = {}  # at the last check

    async def grant(
        self, request: Request, device: Device, acquire: Callable[[], Awaitable[Granted | Denied]]
    ) -> Granted | Denied:
        """Call ``acquire``, unless another node has a member. Raises StoreUnavailable.

        The check comes first, so that nobody is evicted for a pool that is refused afterwards. If another node has the
        pool, the store decides, and the check follows a grant.
        """
        starting = [pool for pool in request.pools if pool.kind in _LABELS and not self._members.is_running(pool)]
        self._unchecked.update(set(starting).difference(*(member.pools for member in self._members.all())))
        later = []
        for pool in sorted(self._unchecked.intersection(starting)):
            if await self._blocking_peer_leases(pool.resource.lun):
                later.append(pool)
            elif denied := await self._check(pool, device):
                return denied
        outcome = await acquire()
        for pool in later if isinstance(outcome, Granted) else ():
            if denied := await self._check(pool, device):
                self._leases.acquirer.end_permit(request.permit_number)
                return denied
        return outcome

    async def _blocking_peer_leases(self, lun: str | None = None) -> list[HeldLease]:
        """List the leases that a request can neither take over, nor free by an eviction."""
        theirs = (
            held for held in await during(STORE, self._client.store.leases(lun)) if not self._client.is_mine(held)
        )
        return [held for held in theirs if not may_take_over(held) and held.liveness is not Liveness.PREEMPTIBLE]

    async def _check(self, pool: Pool, device: Device) -> Denied | None:
        theirs = [held for held in await self._blocking_peer_leases() if _is_another_disk(held.lease.resource, device)]
        before = self._blockers.pop(pool, ())  # a caller that waits must not read all disks at each try
        blocking = await self._members_among([held for held in theirs if held.lease.resource in before], pool)
        blocking = blocking or await self._members_among(theirs, pool)
        if not blocking:
            self._unchecked.discard(pool)
            return None
        self._unchecked.add(pool)
        self._blockers[pool] = {held.lease.resource for held in blocking}
        denied = make_refusal(blocking)
        first = blocking[0].lease
        remedy = denied.remedy or f"end the use of {first.resource} on {first.holder.node}"
        wipe = f"wipefs -a -t {_LABELS[pool.kind]} DEVICE"  # which layer has the label is known only to its holder
        remedy += f"; if that disk has left, erase its label alone, on {first.holder.node}: {wipe}"
        return replace(
            denied,
            reason=f"{device.name} is in the {pool}, whose member {first.resource} is {denied.reason}",
            remedy=f"{remedy}; if it is a snapshot: pool_lease = false in its rule",
        )

    async def _members_among(self, leases: list[HeldLease], pool: Pool) -> tuple[HeldLease, ...]:
        semaphore = asyncio.Semaphore(_MAX_CONCURRENT_READS)
        answers = await all_answers(self._is_member(held, pool, semaphore) for held in leases)
        return tuple(compress(leases, answers))

    async def _is_member(self, held: HeldLease, pool: Pool, semaphore: asyncio.Semaphore) -> bool:
        """Return True if the leased disk is a member of the pool, by its label.

        If this node cannot read the label, the lease shows what its holder has read.
        """
        lease = held.lease
        named = str(pool.resource) in lease.facts
        if not named and TOOLS.get(lease.facts.get("comm", "")) is pool.kind:
            return False  # its holder has read the label for this driver: it is another pool's, or an exempt copy
        async with semaphore:
            belongs = await self._readings.has_pool_label(lease.resource, pool)
        return named if belongs is None else belongs


def _is_another_disk(resource: ResourceId, device: Device) -> bool:
    return is_disk(resource) and not is_pool(resource.lun) and not any(map(resource.overlaps, device.resources))
