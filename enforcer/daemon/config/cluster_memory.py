# SPDX-License-Identifier: GPL-2.0-or-later
"""Save this node's cluster once its store has answered, and report settings that name another."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from enforcer.node.keeper_state import read_state
from enforcer.settings import SETTINGS, Settings, StoreSettings, membership
from enforcer.settings.changes import CHANGES, ApplyStep
from enforcer.settings.sections import ClusterChange
from enforcer.stores.interface import StoreReader

log = logging.getLogger(__name__)
_RELOADED = [
    x.attribute for x in SETTINGS if x.section == "store" and CHANGES[f"store.{x.key}"].step is ApplyStep.RELOAD
]


class ClusterMemory:
    """Saves this node's cluster for the next boot.

    ``reloaded()`` returns the settings as of the last reload.
    """

    def __init__(self, started: Settings, reloaded: Callable[[], Settings]) -> None:
        self._started = started
        self._reloaded = reloaded
        self._has_peers = False
        self._remembered: tuple[Settings, bool] | None = None
        self._due = asyncio.Event()

    def status(self) -> dict[str, object]:
        """Return the status section about a change of the cluster.

        Only a restart gives a store to a daemon that has none.
        """
        settings = self._started if membership.obstacle(self._started) else self._reloaded()
        change = unconfirmed_change(settings)
        return {"cluster_change": {**asdict(change), "message": str(change)}} if change else {}

    async def on_store_read(self, reader: StoreReader) -> None:
        """Note that the store has answered."""
        if not self._has_peers:
            self._has_peers = any(each.holder.node != self._started.node.name for each in await reader.nodes())
        if self._remembered != (self._settings_in_use(), self._has_peers):
            self._due.set()

    async def run(self) -> None:
        """Write beside the rounds, because the disk may hang. After a failure, the next round tries again."""
        is_reported = False
        while await self._due.wait():
            self._due.clear()
            in_use = self._settings_in_use()
            has_peers = self._has_peers
            try:
                await asyncio.to_thread(membership.remember, in_use, has_peers=has_peers)
                self._remembered = (in_use, has_peers)
            except OSError as error:
                if not is_reported:
                    log.error("cannot save this node's cluster for the next boot: %s", error)
                is_reported = True

    def _settings_in_use(self) -> Settings:
        """Return the settings in use. A reload changes only how the same store is reached."""
        store = self._started.store
        reloaded = self._reloaded()
        if membership.is_same_store(store, reloaded.store):
            store = replace(store, **{key: getattr(reloaded.store, key) for key in _RELOADED})
        if membership.is_same_store(store, named := _named_store(reloaded)):
            store = replace(store, device=named.device)
        return _with_keeper_times(replace(self._started, store=store))


def unconfirmed_change(settings: Settings) -> ClusterChange | None:
    """Return the change of the cluster that the settings ask for, if any.

    The links to sanlock's disk may have appeared since.
    """
    change = settings.change
    return (
        change
        if change and (change.obstacle or not membership.is_same_store(settings.store, _named_store(settings)))
        else None
    )


def _named_store(settings: Settings) -> StoreSettings:
    """Return the store that the file names."""
    return replace(settings.store, **asdict(settings.change.named)) if settings.change else settings.store


def _with_keeper_times(settings: Settings) -> Settings:
    """Take the times that leases promise from the keeper. It may have been restarted alone, with other ones."""
    kept: dict[str, Any] = dict(read_state(Path(settings.paths.run_dir)).settings)
    if (kept.get("store.kind"), kept.get("store.cluster")) != (settings.store.kind, settings.store.cluster):
        return settings

    def taken(section: str) -> dict[str, Any]:
        return {
            x.attribute: kept[name] for x in SETTINGS if x.section == section and (name := f"{section}.{x.key}") in kept
        }

    times = {key: value for key, value in taken("store").items() if key in ("ttl_s", "renew_s")}
    return replace(settings, store=replace(settings.store, **times), lost=replace(settings.lost, **taken("lost")))
