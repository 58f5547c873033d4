# SPDX-License-Identifier: GPL-2.0-or-later
"""The files in the run directory by which daemon, keeper and commands agree that no gate is loaded."""

from __future__ import annotations

import contextlib
from pathlib import Path

from enforcer.linux.files import file_lock
from enforcer.model.places import DETACHED

DISARMED = "disarmed"  # enforcer off has seen that no use needs the watchdog
TELLING = "telling.lock"  # held while the keeper's helper publishes that the gate is gone
TELLING_S = 15.0


def await_helper(run_dir: Path) -> None:
    """Let the keeper's helper finish. No new one writes while the caller holds the daemon's lock."""
    with contextlib.suppress(OSError), file_lock.held(run_dir / TELLING, TELLING_S):
        pass


def forget(run_dir: Path) -> None:
    """Note that a gate is loaded again, or that none will be. Raises OSError."""
    for name in (DISARMED, DETACHED):
        (run_dir / name).unlink(missing_ok=True)
