# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's session as the keeper and the kernel know it, and what happens when it is lost."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from enforcer.daemon.reporting import descriptions
from enforcer.kernel.tables import Tables
from enforcer.model.deadlines import ROUND_S
from enforcer.node.identity import read_session
from enforcer.node.keeper_state import running_ttl_s
from enforcer.node.run_files import read_deadline
from enforcer.node.session import SLACK_S, SessionFacts
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings, StoreKind
from enforcer.util.clock import boot_ns


class OwnSession:
    """Reads the session's state from the run directory and one kernel table.

    A store without sessions has none to report.
    """

    def __init__(self, settings: Settings, tables: Tables) -> None:
        self._settings, self._tables = settings, tables
        self._run_dir = Path(settings.paths.run_dir)

    def facts(self) -> SessionFacts | None:
        """Return the session in the store, or None if there is none now."""
        return read_session(self._run_dir)[0] if self._settings.store.renews else None

    def deadline_ns(self) -> int | None:
        """Return the boot clock time until which the kernel trusts this node's leases.

        It is None for a store without sessions.
        """
        if not self._settings.store.renews:
            return None
        element = self._tables.deadline.get(0)
        return int(element.deadline_ns) if element is not None else 0

    def left_s(self) -> float | None:
        """Return the seconds until the deadline."""
        deadline = self.deadline_ns()
        return None if deadline is None else (deadline - boot_ns()) / 1e9

    def granted_ttl_s(self) -> float | None:
        """The ttl of the session, which may be older than the settings. None if there is no session with a ttl."""
        if self._settings.store.kind not in (StoreKind.ETCD, StoreKind.KUBERNETES):
            return None
        facts = self.facts()
        return float(facts.ttl_s if facts is not None else running_ttl_s(self._run_dir)) or None

    def worst_takeover_s(self) -> float | None:
        """Seconds until another node has the leases of this one, if it falls silent; None if time frees none."""
        if self._settings.store.kind is not StoreKind.ETCD:
            return None
        wanted = self._settings.deadlines()
        return replace(wanted, ttl_s=self.granted_ttl_s() or wanted.ttl_s).worst_takeover_s(SLACK_S, ROUND_S)

    def is_self_fencing(self) -> bool:
        """True if [lost] gives this machine a cut or a watchdog. The keeper may not have started yet."""
        tiers = self._settings.lost.tiers(Path("/proc/cpuinfo").read_text(errors="replace"))
        return bool(tiers.cut_s or tiers.watchdog_s)

    def is_keeper_running(self) -> bool:
        """Return True while the keeper's process exists. Its files and the kernel's deadline outlive it."""
        return is_locked(self._run_dir / "keeper.lock")

    def status(self) -> dict[str, object]:
        """Return the session's sections of ``status``."""
        deadline = self.deadline_ns()
        keeper_deadline = read_deadline(self._run_dir)  # the keeper writes it when the deadline moves
        by_disk = self._settings.store.kind is StoreKind.SANLOCK  # which renews by itself: the keeper only watches
        session, problem = read_session(self._run_dir) if deadline is not None and not by_disk else (None, "")
        runs = self.is_keeper_running()
        if not runs:
            problem = "enforcer-keeper is not running"
        return {
            **({} if runs else {"keeper_down": True}),
            "keeper": {
                "alive": runs and (deadline is None or session is not None or (by_disk and boot_ns() < deadline)),
                "deadline_in_s": round((deadline - boot_ns()) / 1e9, 1) if deadline else None,
                "renewed_s_ago": round((boot_ns() - keeper_deadline.renewed_ns) / 1e9, 1)
                if keeper_deadline and deadline
                else None,
                "detail": problem,
            },
            "lost": descriptions.describe_session_loss(self._run_dir, self.worst_takeover_s()),
        }
