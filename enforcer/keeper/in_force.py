# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings by which the keeper goes, which may be older than the file.

A restarted keeper goes on with the session in etcd, and that keeps its ttl. But the other times were checked against
the ttl in the file. In a shorter session they could let it run out between two renewals, or put the cut and the reset
into the past.
"""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.deadlines import Deadlines
from enforcer.node import boot_terms
from enforcer.node.identity import forget_session, withdraw_promises
from enforcer.node.keeper_state import FILE, KeeperState, last_ttl_s, read_state, write_state
from enforcer.node.run_files import read_deadline
from enforcer.settings import Settings, StoreKind
from enforcer.settings import terms as settings_terms
from enforcer.settings.changes import KEEPER, after_reload, differing_names, values

log = logging.getLogger(KEEPER)
_MIN_RENEW_S = 1.0


def settle_keeper_terms(chosen: Settings, cpuinfo: str) -> Settings:
    """Settle the terms, with the wanted times for self-fencing unless something depends on the old ones."""
    wanted = fit_to_session(settings_terms.without_terms(chosen))
    run_dir = Path(wanted.paths.run_dir)

    def retimed(terms: Settings) -> Settings:
        old = terms.lost.tiers(cpuinfo)
        new = wanted.lost.tiers(cpuinfo)
        drops_watchdog = old.watchdog_s and not (new.watchdog_s and wanted.lost.watchdog == terms.lost.watchdog)
        if drops_watchdog and (run_dir / settings_terms.WATCHDOG_RUNS).exists():
            return terms
        if drops_watchdog or (old != new and (old.cut_s or old.watchdog_s)):
            end_promises(run_dir)  # first: a grant that begins after the next line must not promise the old times
            if boot_terms.are_binding(run_dir, terms):
                return terms
        return replace(terms, lost=wanted.lost)

    return boot_terms.settle_terms(wanted, retimed)


def end_promises(run_dir: Path) -> None:
    """Make new leases promise nothing, until a keeper publishes what it can guarantee."""
    try:
        withdraw_promises(run_dir)
    except OSError:
        forget_session(run_dir)


def fit_to_session(chosen: Settings) -> Settings:
    """Keep the cut and the watchdog of the keeper before, if the last session is too short for the new times."""
    run_dir = Path(chosen.paths.run_dir)
    granted_s = last_ttl_s(run_dir) if chosen.store.kind is StoreKind.ETCD else 0
    if not granted_s or not replace(chosen.deadlines(), ttl_s=granted_s).problem():
        return chosen
    before = read_deadline(run_dir)
    if before is None:
        return chosen
    lost = replace(chosen.lost, cut_s=min(chosen.lost.cut_s, before.cut_s))
    if not before.watchdog_s:
        lost = replace(lost, watchdog="")
    elif before.watchdog_s < lost.watchdog_timeout_s:
        lost = replace(lost, watchdog_timeout_s=before.watchdog_s)
    if lost != chosen.lost:
        log.warning("the last session has a ttl of %d s, so the longer times of [lost] are held back", granted_s)
    return replace(chosen, lost=lost)


def renew_s(chosen: Settings, granted_s: int) -> float:
    """The pause between two renewals of a session with that ttl."""
    wanted = chosen.deadlines()
    if granted_s >= wanted.ttl_s:
        return wanted.renew_s
    fitting_s = Deadlines(granted_s, watchdog_s=wanted.watchdog_s, cut_s=wanted.cut_s).max_renew_s
    return min(wanted.renew_s, max(fitting_s, _MIN_RENEW_S))


class KeeperStatePublisher:
    """Publishes the keeper's state for the daemon, the unit's reload and the next keeper.

    A failure to do so stops no renewal.
    """

    def __init__(self, chosen: Settings) -> None:
        self._run_dir = Path(chosen.paths.run_dir)
        self._late = LateWrites()
        before = read_state(self._run_dir)
        in_force = values(chosen, KEEPER)
        pins = before.settings.get("paths.bpffs")
        if pins and os.path.exists(f"{pins}/maps/deadline"):  # noqa: PTH110, a Path may raise
            in_force["paths.bpffs"] = pins  # the gate that is pinned there outlasts a restart
        self._state = KeeperState(
            pid=os.getpid(), settings=in_force, ttl_s=last_ttl_s(self._run_dir), least_ttl_s=before.least_ttl_s
        )

    def start(self) -> None:
        """Write the first state.

        Call it once this is the only keeper.
        """
        self._write(self._state)

    def on_session_opened(self, ttl_s: int, least_ttl_s: int) -> None:
        """Note an opened session. ``least_ttl_s`` is 0 unless the store has just granted more than was asked."""
        least_ttl_s = least_ttl_s or min(self._state.least_ttl_s, ttl_s)
        self._write(replace(self._state, ttl_s=ttl_s, least_ttl_s=least_ttl_s))

    def on_renamed(self, name: str) -> None:
        """Note the node's new name."""
        self._write(replace(self._state, settings={**self._state.settings, "node.name": name}))

    def on_joined(self, io_timeout_s: int) -> None:
        """Note the io_timeout by which sanlock renews."""
        if io_timeout_s != self._state.io_timeout_s:
            self._write(replace(self._state, io_timeout_s=io_timeout_s))

    def on_reloaded(self, began_ns: int, fresh: Settings) -> list[str]:
        """Note a reload. Returns the names of the changed settings that it has not applied."""
        read = values(settings_terms.without_terms(fresh), KEEPER)
        now = after_reload(self._state.settings, read)
        self._write(replace(self._state, settings=now, reloaded_ns=began_ns, reload_error=""))
        return differing_names(now, read)

    def on_reload_failed(self, began_ns: int, why: str) -> None:
        """Note a reload that has failed."""
        self._write(replace(self._state, reloaded_ns=began_ns, reload_error=why))

    def _write(self, state: KeeperState) -> None:
        self._state = state
        try:
            self._late.attempt(self._run_dir / FILE, partial(write_state, self._run_dir, state))
        except OSError as error:
            log.error("cannot report to enforcerd which settings are in force: %s", error)
