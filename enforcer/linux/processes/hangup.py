# SPDX-License-Identifier: GPL-2.0-or-later
"""Records a SIGHUP during a daemon's start, when it may have read its settings already."""

from __future__ import annotations

import signal

_received: list[int] = []


def start_recording() -> None:
    """Record SIGHUP from now on instead of dying. Call it before the settings are read."""
    _received.clear()
    signal.signal(signal.SIGHUP, lambda number, _frame: _received.append(number))


def was_received() -> bool:
    """Return True if a SIGHUP has arrived. Call it after the real handler is in place."""
    return bool(_received)
