# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides when each stack of another node is checked, and keeps the obstacles that last.

A stack is checked when it has been held for a round, after a change here, and every ten minutes. An obstacle counts
when a second check finds it too, so that a short use or a passing fault makes no node write to the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.standby.disks import StackDisks, devices_for_lease
from enforcer.daemon.standby.dry_run import DryRun
from enforcer.daemon.standby.holder_mounts import HolderMounts
from enforcer.daemon.standby.stacks import PeerStack, held_by_others
from enforcer.daemon.standby.stuck_maps import StuckMaps
from enforcer.daemon.standby.takeover_check import EVERY_NS, TakeoverCheck
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.lease import HeldLease
from enforcer.model.obstacles import Obstacle
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_RECHECK_NS = 30 * SECOND_NS  # until an obstacle is checked again: no event reports that a path is back
_SOON_NS = 3 * SECOND_NS  # the next round, unless that was hurried


class StandbyReadiness:
    """Schedules the checks of other nodes' stacks, and keeps their obstacles.

    ``cache_key()`` returns all state of this node that a check depends on; it must be cheap to compare.
    """

    def __init__(
        self,
        node: str,
        devices: Devices,
        cache_key: Callable[[], object],
        disks: StackDisks,
        maps: StuckMaps,
        dry_run: DryRun,
        takeovers: TakeoverCheck,
        mounts: HolderMounts,
    ) -> None:
        self._node, self._devices, self._cache_key = node, devices, cache_key
        self._disks, self._dry_run, self._takeovers, self._mounts = disks, dry_run, takeovers, mounts
        self._maps = maps
        self._leases: tuple[HeldLease, ...] = ()
        self._checked_with: object = None
        self._wake = asyncio.Event()
        self._next_ns = 0
        self._due_ns: dict[PeerStack, int] = {}
        self._suspected = set[PeerStack]()  # the last check has found an obstacle
        self._found: dict[PeerStack, Obstacle] = {}

    async def on_leases(self, leases: tuple[HeldLease, ...]) -> None:
        """Wake the checks after a round, if any is due. An idle round costs only these comparisons."""
        is_due = self._due_ns and (boot_ns() >= self._next_ns or self._cache_key() != self._checked_with)
        if is_due or leases != self._leases:
            self._leases = leases
            self._wake.set()

    def status(self) -> dict[str, object]:
        found = sorted(self._found.values())
        return {"obstacles": [each._asdict() for each in found]} if found else {}

    async def run(self) -> None:
        """Check beside the rounds, because a disk may be slow to answer."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._check_due()

    async def _check_due(self) -> None:
        stacks = await asyncio.to_thread(held_by_others, self._leases, self._node)
        now_ns, cache_key = boot_ns(), self._cache_key()
        latest_ns = now_ns + (EVERY_NS if cache_key == self._checked_with else 0)
        self._checked_with = cache_key
        self._due_ns = {x: min(self._due_ns[x], latest_ns) if x in self._due_ns else now_ns + _SOON_NS for x in stacks}
        self._suspected.intersection_update(stacks)
        self._found = {stack: self._found[stack] for stack in stacks if stack in self._found}
        self._takeovers.forget_old()
        self._mounts.invalidate()
        async for stack in in_batches(x for x in stacks if self._due_ns[x] <= now_ns):
            try:
                self._record_result(stack, await self._check(stack))
            except Exception:  # a check only informs, so it must not end the daemon
                log.exception("cannot check whether this node could take over %s", stack.leases[0].resource)
                self._record_result(stack, None)
        self._next_ns = min(self._due_ns.values(), default=0)

    def _record_result(self, stack: PeerStack, obstacle: Obstacle | None) -> None:
        if obstacle is None:
            self._suspected.discard(stack)
            self._found.pop(stack, None)
            self._due_ns[stack] = (boot_ns() // EVERY_NS + 1) * EVERY_NS  # all at once, for one question to a LUN
        elif stack in self._suspected:
            self._found[stack] = obstacle
            self._due_ns[stack] = (boot_ns() // _RECHECK_NS + 1) * _RECHECK_NS
        else:
            self._suspected.add(stack)
            self._due_ns[stack] = boot_ns() + _SOON_NS

    async def _check(self, stack: PeerStack) -> Obstacle | None:
        """Find the first obstacle, in the order in which a failover would meet them."""
        seen = [
            (lease, candidates) for lease in stack.leases if (candidates := devices_for_lease(self._devices, lease))
        ]
        if not seen:
            return None
        if obstacle := await self._disks.obstacle(stack, seen) or self._maps.obstacle(stack):
            return obstacle
        for lease, candidates in seen:
            if obstacle := await self._dry_run.obstacle(lease, candidates) or await self._takeovers.obstacle(lease):
                return obstacle
        return None
