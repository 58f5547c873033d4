# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes this node's cluster down once its store has answered, and tells of settings that name another one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from enforcer.node.keeper_state import read_state
from enforcer.settings import SETTINGS, Settings, Store, membership
from enforcer.settings.changes import CHANGES, Step
from enforcer.settings.sections import Change
from enforcer.stores.interface import Telling

log = logging.getLogger(__name__)
_RELOADED = [x.attribute for x in SETTINGS if x.section == "store" and CHANGES[f"store.{x.key}"].step is Step.RELOAD]


class Remembering:
    """``reloaded()`` returns the settings as of the last reload."""

    def __init__(self, started: Settings, reloaded: Callable[[], Settings]) -> None:
        self._started = started
        self._reloaded = reloaded
        self._has_peers = False
        self._remembered: tuple[Settings, bool] | None = None
        self._due = asyncio.Event()

    def status(self) -> dict[str, object]:
        """For the verb ``status``. Only a restart gives a store to a daemon that has none."""
        chosen = self._started if membership.obstacle(self._started) else self._reloaded()
        change = unconfirmed(chosen)
        return {"cluster_change": {**asdict(change), "message": str(change)}} if change else {}

    async def hear(self, look: Telling) -> None:
        """Note that the store has answered."""
        if not self._has_peers:
            self._has_peers = any(each.holder.node != self._started.node.name for each in await look.nodes())
        if self._remembered != (self._in_use(), self._has_peers):
            self._due.set()

    async def run(self) -> None:
        """Write beside the rounds, because the disk may hang. After a failure, the next round tries again."""
        told = False
        while await self._due.wait():
            self._due.clear()
            in_use = self._in_use()
            has_peers = self._has_peers
            try:
                await asyncio.to_thread(membership.remember, in_use, has_peers=has_peers)
                self._remembered = (in_use, has_peers)
            except OSError as error:
                if not told:
                    log.error("cannot save this node's cluster for the next boot: %s", error)
                told = True

    def _in_use(self) -> Settings:
        """A reload changes only the way to the same store."""
        store = self._started.store
        reloaded = self._reloaded()
        if membership.is_same(store, reloaded.store):
            store = replace(store, **{key: getattr(reloaded.store, key) for key in _RELOADED})
        if membership.is_same(store, named := _named(reloaded)):
            store = replace(store, device=named.device)
        return _as_the_keeper_has_them(replace(self._started, store=store))


def unconfirmed(chosen: Settings) -> Change | None:
    """Return their change of the cluster, if any. The links to sanlock's disk may have appeared since."""
    change = chosen.change
    return change if change and (change.obstacle or not membership.is_same(chosen.store, _named(chosen))) else None


def _named(chosen: Settings) -> Store:
    """Return the store that the file names."""
    return replace(chosen.store, **asdict(chosen.change.named)) if chosen.change else chosen.store


def _as_the_keeper_has_them(chosen: Settings) -> Settings:
    """Take the times that leases promise from the keeper. It may have been restarted alone, with other ones."""
    kept: dict[str, Any] = dict(read_state(Path(chosen.paths.run_dir)).settings)
    if (kept.get("store.kind"), kept.get("store.cluster")) != (chosen.store.kind, chosen.store.cluster):
        return chosen

    def taken(section: str) -> dict[str, Any]:
        return {
            x.attribute: kept[name] for x in SETTINGS if x.section == section and (name := f"{section}.{x.key}") in kept
        }

    times = {key: value for key, value in taken("store").items() if key in ("ttl_s", "renew_s")}
    return replace(chosen, store=replace(chosen.store, **times), lost=replace(chosen.lost, **taken("lost")))
