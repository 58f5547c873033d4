# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes this node's cluster down once its store has answered, and tells of settings that name another one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict, replace

from enforcer.settings import SETTINGS, Settings, StoreKind, membership
from enforcer.settings.changes import CHANGES, Step

log = logging.getLogger(__name__)
_RELOADED = [x.attribute for x in SETTINGS if x.section == "store" and CHANGES[f"store.{x.key}"].step is Step.RELOAD]


class Remembering:
    """``reloaded()`` returns the settings as of the last reload."""

    def __init__(self, started: Settings, reloaded: Callable[[], Settings]) -> None:
        self._started = started
        self._reloaded = reloaded
        self._remembered: Settings | None = None  # as ``reloaded()`` returned them
        self._due = asyncio.Event()

    def status(self) -> dict[str, object]:
        """For the verb ``status``. Only a restart gives a store to a daemon that has none."""
        change = (self._started if membership.obstacle(self._started) else self._reloaded()).change
        return {"cluster_change": {**asdict(change), "message": str(change)}} if change else {}

    async def hear(self, _look: object) -> None:
        """Note that the store has answered. The sqlite store has no cluster."""
        if self._remembered is not self._reloaded() and self._started.store.kind is not StoreKind.SQLITE:
            self._due.set()

    async def run(self) -> None:
        """Write beside the rounds, because the disk may hang. After a failure, the next round tries again."""
        told = False
        while await self._due.wait():
            self._due.clear()
            reloaded = self._reloaded()
            try:
                await asyncio.to_thread(membership.remember, self._in_use(reloaded))
                self._remembered = reloaded
            except OSError as error:
                if not told:
                    log.error("this node's cluster is not remembered over a reboot: %s", error)
                told = True

    def _in_use(self, reloaded: Settings) -> Settings:
        """A reload changes only the way to the same store."""
        store = self._started.store
        if not membership.is_same(store, reloaded.store):
            return self._started
        return replace(self._started, store=replace(store, **{key: getattr(reloaded.store, key) for key in _RELOADED}))
