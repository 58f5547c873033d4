# SPDX-License-Identifier: GPL-2.0-or-later
"""The files in the run directory by which daemon, keeper and commands agree that no gate is loaded."""

from __future__ import annotations

import contextlib
from pathlib import Path

from enforcer.linux.files import file_lock
from enforcer.model.default_paths import DETACHED

DISARMED = "disarmed"  # enforcer off has seen that no use needs the watchdog
PUBLISH_LOCK = "telling.lock"  # held while the keeper's helper publishes that the gate is gone
PUBLISH_TIMEOUT_S = 15.0


def await_helper(run_dir: Path) -> None:
    """Wait for the keeper's helper to finish.

    No new one writes while the caller holds the daemon's lock.
    """
    with contextlib.suppress(OSError), file_lock.locked(run_dir / PUBLISH_LOCK, PUBLISH_TIMEOUT_S):
        pass


def clear_flags(run_dir: Path) -> None:
    """Remove the files, because a gate is loaded again, or none will be. Raises OSError."""
    for name in (DISARMED, DETACHED):
        (run_dir / name).unlink(missing_ok=True)
