# SPDX-License-Identifier: GPL-2.0-or-later
"""Publishes that no gate is loaded. The keeper keeps the session alive, so peers would not notice.

A helper process does the writing, because the code of the stores would be locked in the keeper's memory.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from subprocess import TimeoutExpired

from enforcer.linux.processes import run
from enforcer.model.default_paths import DETACHED
from enforcer.node.run_files import read_deadline
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings, StoreKind

log = logging.getLogger("enforcer-keeper")
_FIRST_PAUSE_S, _MAX_PAUSE_S = 2.0, 30.0
_REPEAT_S = 300.0  # a restore of the store can bring the old state back
_HELPER_TIMEOUT_S = 120.0


def run_helper(settings: Settings) -> str:
    """Run the helper that publishes the state.

    Returns why it failed, or "".
    """
    try:
        done = run.run([sys.executable, "-I", "-m", "enforcer.daemon._gate_gone", settings.file], _HELPER_TIMEOUT_S)
    except (OSError, TimeoutExpired) as error:
        return str(error)
    return (done.stderr.decode(errors="replace").strip()[-500:] or "its helper has failed") if done.returncode else ""


class MissingGateReporter:
    """Publishes that the gate is missing.

    Do not call it on the event loop.
    """

    def __init__(self, settings: Settings, publish: Callable[[Settings], str]) -> None:
        self._settings, self._publish = settings, publish
        self._run_dir = Path(settings.paths.run_dir)
        self._had_gate = False
        self._due_ns, self._pause_s, self._error = 0, _FIRST_PAUSE_S, ""

    def tick(self, now_ns: int, *, has_gate: bool) -> None:
        """Publish a missing gate at once in each session, and from time to time after that."""
        self._had_gate |= has_gate
        if has_gate or not self._is_gone() or not self._has_session(now_ns):
            self._due_ns, self._pause_s = 0, _FIRST_PAUSE_S
        elif now_ns >= self._due_ns:
            before, self._error = self._error, self._publish(self._settings)
            if self._error not in ("", before):
                log.warning("cannot tell the other nodes yet that no gate is loaded: %s", self._error)
            self._due_ns = now_ns + int((self._pause_s if self._error else _REPEAT_S) * 1e9)
            self._pause_s = min(2 * self._pause_s, _MAX_PAUSE_S)

    def _is_gone(self) -> bool:
        """Return True if there was a gate, and no daemon runs.

        A daemon that runs publishes its state itself.
        """
        had_gate = self._had_gate or os.access(f"{self._run_dir}/{DETACHED}", os.F_OK)
        return had_gate and not is_locked(self._run_dir / "enforcerd.lock")

    def _has_session(self, now_ns: int) -> bool:
        kind = self._settings.store.kind
        if kind in (StoreKind.SQLITE, StoreKind.EXTERNAL):
            return kind is StoreKind.EXTERNAL
        try:
            return (deadline := read_deadline(self._run_dir)) is not None and deadline.stop_ns > now_ns
        except (OSError, ValueError):
            return True
