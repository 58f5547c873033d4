# SPDX-License-Identifier: GPL-2.0-or-later
"""Reconcile the store, the kernel's counts and this daemon's own leases, round after round.

Leases are lost in three ways: an answer that never came, a use that began before anything counted, a device that came
to be guarded while it was in use. Each is a difference between two of these sources, so one loop searches for
differences and settles them on the stricter side. What cannot be settled (a device in use here and leased elsewhere) is
reported loudly, on every node that sees it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.reconcile.covered_uses import CoveredUses
from enforcer.daemon.reconcile.neighbours import NeighbourExchange
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.model.deadlines import ROUND_S
from enforcer.model.lease import HeldLease
from enforcer.stores.interface import StoreReader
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
        neighbours: NeighbourExchange,
        uncounted: UncountedUses,
        covered: CoveredUses,
        state: StoreHealth,
        *,
        on_store_read: Iterable[Callable[[StoreReader], Awaitable[None]]],
        on_leases: Iterable[Callable[[tuple[HeldLease, ...]], Awaitable[None]]],
        report: Callable[[], Awaitable[bool]],
        pause: Callable[[float], Awaitable[None]],
    ) -> None:
        """Store the collaborators.

        ``state`` is written here. ``report`` sends this node's uses to a stopped store. ``on_store_read`` are called
        with each read of the store, and may raise StoreUnavailable. ``on_leases`` are called with its leases. ``pause``
        waits between two rounds, for at most the given seconds.
        """
        self._devices, self._leases, self._neighbours = devices, leases, neighbours
        self._uncounted, self._covered, self._state = uncounted, covered, state
        self.lease_listeners = list(on_leases)
        self._report = report
        self._pause = pause
        self._read_listeners = list(on_store_read)

    def add_read_listener(self, listener: Callable[[StoreReader], Awaitable[None]]) -> None:
        """Add a listener for every read of the store. It may raise StoreUnavailable."""
        self._read_listeners.append(listener)

    async def run(self) -> None:
        """Run one round after another."""
        while True:
            await self._state.between_rounds(self._pause(EVERY_S))
            await self.run_once()

    async def run_once(self) -> None:
        """Run one round. Raises nothing."""
        try:
            await self._devices.scanner.scan(await asyncio.to_thread(self._devices.scanner.refresh_system_devices))
            self._uncounted.request_scan_for_hidden()
            if self._uncounted.needs_scan:
                await self._uncounted.scan()
            if self._state.error:
                self._covered.write_off()
                await self._neighbours.read_new_disks()
            await self._leases.readers.keep_read_only()
            await self._leases.partitions.read_unknown()
            if self._devices.other_nodes.is_visibility_unknown():
                await self._neighbours.load()
            try:
                await self._sync_with_store()
            except StoreStopped as stop:
                self._state.rollbacks += 1
                if not await self._report_to(stop):
                    raise
                await self._sync_with_store()
            if self._state.error:
                log.info("the lease store answers again")
            self._state.error, self._state.stopped = "", False
            self._state.no_session = self._state.barred = False
        except (StoreUnavailable, LeaseLost) as error:
            if not self._state.error:
                log.warning("the lease store: %s; no lease is granted meanwhile", error)
            self._state.error, self._state.stopped = str(error), needs_rebuild(error)
            self._state.no_session = isinstance(error, NoSession)
            self._state.barred = isinstance(error, LeaseLost) and not self._state.no_session
            self._neighbours.publish_again()
        except EnforcerError as error:
            log.error("reconciling: %s", error)
        except Exception:
            log.exception("reconciling failed; retrying")

    async def _report_to(self, stop: StoreStopped) -> bool:
        """Report this node's uses to a store that was rolled back. True if this node may use it again."""
        if isinstance(stop, ReportDue) and self._state.stopped:
            self._state.error, self._state.stopped = str(stop), False  # the rest of this round may be slow, or fail
        try:
            return await self._report()
        except StoreStopped as error:  # this node cannot report its uses, which another rebuild would not change
            raise ReportDue(str(error), hint=error.hint) if isinstance(stop, ReportDue) else error from None

    async def _sync_with_store(self) -> None:
        if not self._state.adopted:
            await self._covered.adopt()
            self._state.adopted = True
            self._uncounted.request_scan()
        reader = await self._neighbours.take_snapshot()
        # first: a node without a session cannot publish, and may have been taken over
        leases = await self._leases.comparison.refresh(reader)
        for on_read in self._read_listeners:
            await on_read(reader)
        if await self._neighbours.publish():
            # Of two nodes that publish at once, one sees what the other did.
            reader = await self._neighbours.take_snapshot()
        if await self._neighbours.learn(reader):
            self._uncounted.request_scan()
        if not await self._covered.cover():
            self._uncounted.request_scan()  # what the kernel did not count ends unseen
        if self._covered.has_asked:
            await self._neighbours.withdraw_uses()
        await self._covered.settle(reader)
        await self._neighbours.save_soon()
        await self._neighbours.report_uses(self._covered.used)
        for listener in self.lease_listeners:
            await listener(leases)
