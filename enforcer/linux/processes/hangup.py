# SPDX-License-Identifier: GPL-2.0-or-later
"""SIGHUP while a daemon starts. The signal is noted, because the daemon may have read its settings already."""

from __future__ import annotations

import signal

_noted: list[int] = []


def note() -> None:
    """Survive SIGHUP from now on. Call it before the settings are read."""
    _noted.clear()
    signal.signal(signal.SIGHUP, lambda number, _frame: _noted.append(number))


def noted() -> bool:
    """True if one has come. Ask after the real handler is in place."""
    return bool(_noted)
