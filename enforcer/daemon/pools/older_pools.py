# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the lease of a pool that runs here without one: it was just created, or it is older than its rule."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.daemon.leases.conflicts import Conflicts
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.model.disks.pools import Pool, PoolKind, pools_in
from enforcer.model.disks.resource import DevNum
from enforcer.model.disks.side_by_side import all_answers
from enforcer.model.lease import Denied, HeldLease, Lease, Liveness, Standing
from enforcer.model.reservations.roster import boot_of
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_TAKE_S = 3.0
_LET_GO_S = 15.0  # a hung daemon never takes its note back


class OlderPools:
    """``notice(kind, sentence, facts)`` writes to the audit log.

    ``is_let_go(denied)`` says whether the holders are letting go of all that is in the way. ``in_store()`` lists the
    leases of all nodes.
    """

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        watch: PoolWatch,
        notice: Callable[[str, str, Mapping[str, object]], None],
        is_let_go: Callable[[Denied], Awaitable[bool]],
        in_store: Callable[[], Awaitable[Collection[HeldLease]]],
    ) -> None:
        self._in_store = in_store
        self._is_let_go = is_let_go
        self._devices = devices
        self._leases = leases
        self._watch = watch
        self._notice = notice
        self._warned: dict[DevNum, str] = {}
        self._excused: dict[DevNum, tuple[set[int], float]] = {}  # the tokens in the way, and until when

    async def find_members(self) -> None:
        """Call it before an older use gets its lease, because all members of its pool are armed with it."""
        await self._watch.find_zfs_disks()

    async def cover(self, conflicts: Conflicts) -> None:
        """Lease each member together with its pools. A pool that another node uses is a conflict."""
        members = self._devices.table.pools
        if members.unseen:
            await self._watch.look()
        clock = asyncio.get_running_loop().time
        for member in filter(self._is_untied, [*members.all(), *self._watch.sets.members()]):
            began = clock()
            denied = await self._tie(member)
            if denied is not None and denied.standing is Standing.ELSEWHERE:
                if await self._is_excused(member.device.dev, denied) or await self._is_left_over(member, denied):
                    continue  # the pool has stopped there, and a later round gets its lease
                resources = tuple(pool.resource for pool in member.pools)
                conflicts.found(
                    replace(member.device, resources=resources, in_use=f"in the {min(member.pools)}"), denied
                )
            elif denied is not None and clock() - began >= _TAKE_S / 2:
                return  # a silent store would keep the round waiting for each member

    async def _is_excused(self, dev: DevNum, denied: Denied) -> bool:
        """Say whether the holders are letting go. That counts only for a while, and never ends a conflict."""
        now_s = asyncio.get_running_loop().time()
        tokens = {held.lease.token for held in denied.blocking}
        before, until_s = self._excused.get(dev, (None, 0.0))
        if before != tokens:
            until_s = now_s + _LET_GO_S
        excused = now_s < until_s and await self._is_let_go(denied)
        self._excused[dev] = tokens, until_s if excused else 0.0
        return excused

    async def _is_left_over(self, member: PoolMember, denied: Denied) -> bool:
        """Say whether only leases of pools are in the way, under which no disk is leased any more.

        A holder has died between its releases then, or was evicted. One that lives may still run an unguarded half,
        unless all of the pool is here. A round that cannot tell finds no conflict, as when the store is silent.
        """
        pools = {pool.resource: pool for pool in member.pools}
        if not denied.blocking or any(h.lease.resource not in pools for h in denied.blocking):
            return False
        try:
            leases = [held.lease for held in await self._in_store()]
            for held in denied.blocking:
                pool = pools[held.lease.resource]
                if held.liveness is Liveness.LIVE and not self._watch.sets.is_whole(pool):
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
        return not all(await all_answers(self._watch.readings.has_left(disk, pool) for disk in disks))

    def _is_untied(self, member: PoolMember) -> bool:
        if member.labelled is None or not self._leases.covered(member.device):
            return False
        wholes = (self._leases.of(pool.resource) for pool in member.pools)
        if self._leases.names_most_pools(member.device) and all(whole and whole.life.live for whole in wholes):
            return False  # each grant would only push another pool out of the facts
        return not self._leases.has_pools(member.device, member.pools) and not any(
            map(self._watch.is_outdated, member.pools)
        )

    async def _tie(self, member: PoolMember) -> Denied | None:
        device = member.device
        said = f"the {min(member.pools)}, in use here on {device.name},"
        outcome = await self._leases.tie(device, member.pools, budget_s=_TAKE_S)
        if isinstance(outcome, Denied):
            if self._warned.get(device.dev) != outcome.reason:
                log.warning("%s has no lease: %s", said, outcome.reason)
            self._warned[device.dev] = outcome.reason
            return outcome
        self._warned.pop(device.dev, None)
        facts = {"resources": [str(lease.resource) for lease in outcome.leases], "token": outcome.token}
        self._notice("adopt", f"{said} is leased now, with the guarantee {outcome.leases[0].guarantee}", facts)
        return None
