# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the lease of a pool that runs here without one: it was just created, or it is older than its rule."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.pools import Pool, PoolKind, pools_in
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Denied, HeldLease, Lease, LeaseStatus, Liveness
from enforcer.model.reservations.roster import boot_of
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_ACQUIRE_S = 3.0
_RELEASE_WAIT_S = 15.0  # a hung daemon never takes its note back


class OlderPools:
    """Acquires the leases of pools that already run here.

    ``notice(kind, message, facts)`` writes to the audit log. ``is_being_released(denied)`` returns True if the holders
    are releasing all blocking leases. ``stored_leases()`` lists the leases of all nodes.
    """

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        watch: PoolWatch,
        notice: Callable[[str, str, Mapping[str, object]], None],
        is_being_released: Callable[[Denied], Awaitable[bool]],
        stored_leases: Callable[[], Awaitable[Collection[HeldLease]]],
    ) -> None:
        self._stored_leases = stored_leases
        self._is_being_released = is_being_released
        self._devices = devices
        self._leases = leases
        self._watch = watch
        self._notice = notice
        self._warned: dict[DevNum, str] = {}
        self._awaited_releases: dict[DevNum, tuple[set[int], float]] = {}  # the tokens in the way, and until when

    async def find_members(self) -> None:
        """Find the disks of the imported ZFS pools.

        Call it before an older use gets its lease, because all members of its pool are armed with it.
        """
        await self._watch.find_zfs_disks()

    async def acquire_missing_leases(self, conflicts: ConflictTracker) -> None:
        """Lease each member together with its pools. A pool that another node uses is a conflict."""
        members = self._devices.table.pools
        if members.unscanned_kinds:
            await self._watch.scan()
        clock = asyncio.get_running_loop().time
        for member in filter(self._lacks_pool_lease, [*members.all(), *self._watch.kernel_pools.members()]):
            began = clock()
            denied = await self._lease_with_pools(member)
            if denied is not None and denied.status is LeaseStatus.ELSEWHERE:
                if await self._should_await_release(member.device.dev, denied) or await self._is_left_over(
                    member, denied
                ):
                    continue  # the pool has stopped there, and a later round gets its lease
                resources = tuple(pool.resource for pool in member.pools)
                conflicts.record_conflict(
                    replace(member.device, resources=resources, in_use=f"in the {min(member.pools)}"), denied
                )
            elif denied is not None and clock() - began >= _ACQUIRE_S / 2:
                return  # a silent store would keep the round waiting for each member

    async def _should_await_release(self, dev: DevNum, denied: Denied) -> bool:
        """Return True if the holders are releasing their leases.

        That counts only for a while, and never ends a conflict.
        """
        now_s = asyncio.get_running_loop().time()
        tokens = {held.lease.token for held in denied.blocking}
        before, until_s = self._awaited_releases.get(dev, (None, 0.0))
        if before != tokens:
            until_s = now_s + _RELEASE_WAIT_S
        excused = now_s < until_s and await self._is_being_released(denied)
        self._awaited_releases[dev] = tokens, until_s if excused else 0.0
        return excused

    async def _is_left_over(self, member: PoolMember, denied: Denied) -> bool:
        """Return True if the only blockers are leases of pools under which no disk is leased any more.

        A holder has died between its releases then, or was evicted. One that lives may still run an unguarded half,
        unless all of the pool is here. A round that cannot tell finds no conflict, as when the store is silent.
        """
        pools = {pool.resource: pool for pool in member.pools}
        if not denied.blocking or any(h.lease.resource not in pools for h in denied.blocking):
            return False
        try:
            leases = [held.lease for held in await self._stored_leases()]
            for held in denied.blocking:
                pool = pools[held.lease.resource]
                if held.liveness is Liveness.LIVE and not self._watch.kernel_pools.is_complete(pool):
                    return False
                if await self._has_member(held.lease, pool, leases):
                    return False
        except EnforcerError as error:
            log.info("cannot determine whether another node runs the %s: %s", min(member.pools), error)
        return True

    async def _has_member(self, whole: Lease, pool: Pool, leases: Collection[Lease]) -> bool:
        theirs = (lease for lease in leases if boot_of(lease.holder) == boot_of(whole.holder))
        disks = [
            lease.resource for lease in theirs if pool in pools_in(lease.facts) and lease.resource != pool.resource
        ]
        if pool.kind is PoolKind.LVM:
            return bool(disks)  # a leg has no label
        return not all(await all_answers(self._watch.reader.has_left(disk, pool) for disk in disks))

    def _lacks_pool_lease(self, member: PoolMember) -> bool:
        if member.label_pools is None or not self._leases.is_covered(member.device):
            return False
        wholes = (self._leases.get(pool.resource) for pool in member.pools)
        if self._leases.has_max_pools(member.device) and all(whole and whole.state.live for whole in wholes):
            return False  # each grant would only push another pool out of the facts
        return not self._leases.has_pools(member.device, member.pools) and not any(
            map(self._watch.is_outdated, member.pools)
        )

    async def _lease_with_pools(self, member: PoolMember) -> Denied | None:
        device = member.device
        subject = f"the {min(member.pools)}, in use here on {device.name},"
        outcome = await self._leases.acquire_pools(device, member.pools, budget_s=_ACQUIRE_S)
        if isinstance(outcome, Denied):
            if self._warned.get(device.dev) != outcome.reason:
                log.warning("%s has no lease: %s", subject, outcome.reason)
            self._warned[device.dev] = outcome.reason
            return outcome
        self._warned.pop(device.dev, None)
        facts = {"resources": [str(lease.resource) for lease in outcome.leases], "token": outcome.token}
        self._notice("adopt", f"{subject} is leased now, with the guarantee {outcome.leases[0].guarantee}", facts)
        return None
