# SPDX-License-Identifier: GPL-2.0-or-later
"""What is true of the store, of the kernel's counts and of what we think we hold, brought together again and again.

Leases are lost in three ways: an answer that never came, a use that began before anybody counted, a device that came
to be guarded while it was in use. Each is a difference between two of these truths, so one loop looks for differences
and settles them on the stricter side. What cannot be settled (a device in use here and leased elsewhere) is said
loudly, on every node that sees it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.reconcile.covered_uses import CoveredUses
from enforcer.daemon.reconcile.neighbours import Neighbours
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.model.deadlines import ROUND_S
from enforcer.model.lease import HeldLease
from enforcer.stores.interface import Telling
from enforcer.util.errors import (
    EnforcerError,
    LeaseLost,
    NoSession,
    ReportDue,
    StoreStopped,
    StoreUnavailable,
    needs_rebuild,
)

log = logging.getLogger(__name__)
EVERY_S = ROUND_S


class Reconciler:
    """Runs beside the requests; a slow store delays it and nothing else."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        neighbours: Neighbours,
        uncounted: UncountedUses,
        covered: CoveredUses,
        state: StoreState,
        *,
        on_look: Iterable[Callable[[Telling], Awaitable[None]]],
        on_leases: Iterable[Callable[[tuple[HeldLease, ...]], Awaitable[None]]],
        report: Callable[[], Awaitable[bool]] | None,
        pause: Callable[[float], Awaitable[None]],
    ) -> None:
        """``state`` is written here. ``report`` tells a stopped store what this node uses.

        ``on_look`` hear of each look at the store, and may raise StoreUnavailable. ``on_leases`` hear of its leases.
        ``pause`` waits between two rounds, for at most the given seconds.
        """
        self._devices, self._leases, self._neighbours = devices, leases, neighbours
        self._uncounted, self._covered, self._state = uncounted, covered, state
        self.told = list(on_leases)
        self._report = report
        self._pause = pause
        self._others = list(on_look)

    def also(self, compare: Callable[[Telling], Awaitable[None]]) -> None:
        """Call this with every look at the store, too. It may raise StoreUnavailable."""
        self._others.append(compare)

    async def run(self) -> None:
        """For ever."""
        while True:
            await self._state.between_rounds(self._pause(EVERY_S))
            await self.once()

    async def once(self) -> None:
        """One round. Raises nothing."""
        try:
            await self._devices.scanner.look_at(await asyncio.to_thread(self._devices.scanner.find_system))
            self._uncounted.look_for_hidden()
            if self._uncounted.wanted:
                await self._uncounted.find()
            if self._state.trouble:
                self._covered.write_off()
                await self._neighbours.read_new_disks()
            await self._leases.readers.keep_read_only()
            await self._leases.partitions.learn()
            if self._devices.other_nodes.seen_unknown():
                await self._neighbours.recall()
            try:
                await self._meet_the_store()
            except StoreStopped as stop:
                self._state.set_backs += 1
                if not await self._report_to(stop):
                    raise
                await self._meet_the_store()
            if self._state.trouble:
                log.info("the lease store answers again")
            self._state.trouble, self._state.stopped = "", False
            self._state.no_session = self._state.barred = False
        except (StoreUnavailable, LeaseLost) as error:
            if not self._state.trouble:
                log.warning("the lease store: %s; no lease is granted meanwhile", error)
            self._state.trouble, self._state.stopped = str(error), needs_rebuild(error)
            self._state.no_session = isinstance(error, NoSession)
            self._state.barred = isinstance(error, LeaseLost) and not self._state.no_session
            self._neighbours.publish_again()
        except EnforcerError as error:
            log.error("reconciling: %s", error)
        except Exception:
            log.exception("reconciling failed; retrying")

    async def _report_to(self, stop: StoreStopped) -> bool:
        """Tell a store that went back in time what this node uses. True if this node may use it again."""
        if isinstance(stop, ReportDue) and self._state.stopped:
            self._state.trouble, self._state.stopped = str(stop), False  # the rest of this round may be slow, or fail
        try:
            return self._report is not None and await self._report()
        except StoreStopped as error:  # this node cannot tell its uses, which another rebuild would not change
            raise ReportDue(str(error), hint=error.hint) if isinstance(stop, ReportDue) else error from None

    async def _meet_the_store(self) -> None:
        if not self._state.adopted:
            await self._covered.adopt()
            self._state.adopted = True
            self._uncounted.look_again()
        now = await self._neighbours.look()
        # first: a node without a session cannot publish, and may have been taken over
        leases = await self._leases.comparison.refresh(now)
        for compare in self._others:
            await compare(now)
        if await self._neighbours.publish():
            now = await self._neighbours.look()  # of two nodes that publish at once, one sees what the other did
        if await self._neighbours.learn(now):
            self._uncounted.look_again()
        if not await self._covered.cover():
            self._uncounted.look_again()  # what the kernel did not count ends unseen
        if self._covered.has_asked:
            await self._neighbours.withdraw_uses()
        await self._covered.settle(now)
        await self._neighbours.remember_soon()
        await self._neighbours.tell_uses(self._covered.used)
        for hear in self.told:
            await hear(leases)
