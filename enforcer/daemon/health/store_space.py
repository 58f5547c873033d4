# SPDX-License-Identifier: GPL-2.0-or-later
"""Watches whether the lease store is full. Such a store answers every read, so the rounds do not notice it."""

from __future__ import annotations

import asyncio

from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.model.findings import Finding, finding
from enforcer.model.intent import Effect, Intent, Source, Verdict
from enforcer.stores.interface import CanBeFull
from enforcer.util.errors import EnforcerError, StoreFull

EVERY_S = 30.0
WHILE_FULL_S = 5.0


class StoreSpaceWatch:
    """Checks the store now and then, and at once after it has refused a use. ``kind``: its name."""

    def __init__(self, store: CanBeFull, kind: str) -> None:
        self._store, self._kind = store, kind
        self._found: list[Finding] = []
        self._refused = asyncio.Event()

    def findings(self) -> list[Finding]:
        return self._found

    def on_verdict(self, _intent: Intent, verdict: Verdict) -> None:
        if verdict.source is Source.STORE and verdict.effect is not Effect.PERMIT and not verdict.blocking:
            self._refused.set()

    async def run(self) -> None:
        """Check the store's space periodically, and after a refusal."""
        while True:
            self._refused.clear()
            await self.refresh()
            await wait_until(next_tick(WHILE_FULL_S if self._found else EVERY_S), self._refused)

    async def refresh(self) -> None:
        try:
            await self._store.check_space()
        except StoreFull as full:
            self._found = [finding("store-full", self._kind, str(full), full.hint)]
        except EnforcerError:
            self._found = []  # a store that does not answer has another finding
        else:
            self._found = []
