# SPDX-License-Identifier: GPL-2.0-or-later
"""Points in time as people type them (``--since``): ``2h``, ``12:00``, ``yesterday``, a date."""

from __future__ import annotations

import contextlib
import re
from datetime import datetime, timedelta

from enforcer.model.errors import UsageError

_UNITS = {"s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "hour": 3600, "d": 86400, "day": 86400}
_UNITS |= {"second": 1, "minute": 60, "w": 7 * 86400, "week": 7 * 86400}
_AGO = re.compile(r"-?(\d{1,6}) ?([a-z]+?)s?(?: ago)?")
_CLOCK = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d))?")


def since(text: str, now: datetime, option: str = "--since") -> datetime:
    """The moment that ``text`` means, seen from ``now`` (aware). Raises UsageError."""
    words = text.strip().lower()
    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
    if words == "now":
        return now
    if words in ("today", "yesterday"):
        return _by_the_wall(midnight - timedelta(days=words == "yesterday"), now)
    if ago := _AGO.fullmatch(words):
        unit = ago[2] if ago[2] in _UNITS else ago[2] + "s"
        if unit in _UNITS:
            return now - timedelta(seconds=min(int(ago[1]) * _UNITS[unit], now.timestamp() - 1))
    if clock := _CLOCK.fullmatch(words):
        at = midnight.replace(hour=int(clock[1]), minute=int(clock[2]), second=int(clock[3] or 0))
        return _by_the_wall(at if _by_the_wall(at, now) <= now else at - timedelta(days=1), now)
    try:
        at = datetime.fromisoformat(text.strip())
    except ValueError:
        raise UsageError(
            f"{option} {text!r} is no time", hint="2h, 30min, 12:00, today, yesterday, 2026-11-22 12:00"
        ) from None
    return at if at.tzinfo else _by_the_wall(at, now)


def _by_the_wall(at: datetime, now: datetime) -> datetime:
    """When the clocks showed this. In the local zone, summer time may have begun or ended since."""
    if now.tzname() == now.astimezone().tzname():
        with contextlib.suppress(ValueError, OverflowError):  # at the ends of the calendar
            return at.replace(tzinfo=None).astimezone()
    return at.replace(tzinfo=now.tzinfo)
