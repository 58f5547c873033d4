# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the leased disks that have left a stopped pool.

The lease of a pool goes after those of its members, however late these are. Otherwise the next node would start without
them, perhaps on an outdated half. Only a disk whose label no longer names the pool does not delay the release of the
pool's lease.
"""

from __future__ import annotations

import logging
from itertools import compress

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.readings import PoolReader
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.pools import Pool, PoolKind, pools_in
from enforcer.model.disks.resource import ResourceId
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_PAUSE_NS = 5_000_000_000  # also before the first read, which would disturb the commands that take a stack apart


class LateMembers:
    """Maintains ``PoolMembers.former_members``. All methods run on the daemon's loop."""

    def __init__(self, devices: Devices, leases: Leases, readings: PoolReader) -> None:
        self._devices = devices
        self._members = devices.table.pools
        self._leases = leases
        self._readings = readings
        self._due_ns: dict[Pool, int] = {}
        self._warned: set[Pool] = set()

    async def run(self) -> None:
        """Check in each round, until it is cancelled.

        The watch does not do this, because a dead disk must not delay the watch.
        """
        while True:
            await tick(ROUND_S)
            await self.check_stopped_pools(boot_ns())

    async def check_stopped_pools(self, now_ns: int) -> None:
        """Read the labels that are due. Raises nothing."""
        stopped = [
            pool
            for lease in self._leases.pool_leases()
            for pool in pools_in(lease.facts)
            if pool.resource == lease.resource and not self._members.must_keep(lease)
        ]
        self._due_ns = {pool: self._due_ns.get(pool, now_ns + _PAUSE_NS) for pool in stopped}
        self._warned.intersection_update(stopped)
        for resource in self._members.former_members.keys() - {pool.resource for pool in stopped}:
            del self._members.former_members[resource]
        if stopped:
            await all_answers(self._check_pool(pool, now_ns) for pool in stopped)

    async def _check_pool(self, pool: Pool, now_ns: int) -> None:
        leased = self._leases.members_of(pool)
        former = self._members.former_members.setdefault(pool.resource, set())
        former.update(filter(self._is_exempt, leased))
        if pool.kind is not PoolKind.LVM and self._due_ns.get(pool, now_ns) < now_ns:  # a leg of LVM has no label
            self._due_ns[pool] = now_ns + _PAUSE_NS
            answers = await all_answers(self._readings.has_left(resource, pool) for resource in leased)
            former.update(compress(leased, answers))
            if (late := set(leased) - former) and pool not in self._warned and self._has_stopped(pool):
                self._warned.add(pool)
                log.warning("the %s has stopped, but keeps its lease while %s is leased here", pool, min(late))

    def _has_stopped(self, pool: Pool) -> bool:
        """Check again that the pool has stopped, because the labels may have been slow.

        The watch is a round behind, and lists no single disk.
        """
        held = self._leases.get(pool.resource)
        return held is not None and not (
            held.permits or self._members.must_keep(held.lease) or self._readings.is_mounted(pool)
        )

    def _is_exempt(self, resource: ResourceId) -> bool:
        return not self._readings.any_has_pool_leases(self._devices.entries.devices_keeping(resource))
