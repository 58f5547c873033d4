# SPDX-License-Identifier: GPL-2.0-or-later
"""Parse times as people type them for ``--since``: ``2h``, ``12:00``, ``yesterday``, a date."""

from __future__ import annotations

import contextlib
import re
import time
from datetime import datetime, timedelta, timezone, tzinfo

from enforcer.util.errors import UsageError

_UNITS = {"s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "hour": 3600, "d": 86400, "day": 86400}
_UNITS |= {"second": 1, "minute": 60, "w": 7 * 86400, "week": 7 * 86400}
_UNITS |= {"month": 2_629_800}  # 30.44 days, as in systemd.time(7)
_SPAN = re.compile(r"(\d{1,6}) ?([a-z]+)", re.IGNORECASE)
_AGO = re.compile(r"-?((?:\d{1,6} ?[a-z]++ ?)+?)(?:(?<= )ago)?", re.IGNORECASE)
_CLOCK = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d))?")


def parse_time_option(text: str, now: datetime, option: str = "--since") -> datetime:
    """Return the moment that ``text`` means, relative to ``now`` (aware). Raises UsageError."""
    words = text.strip().lower()
    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
    if words == "now":
        return now
    day, *rest = words.split(maxsplit=1) or [""]
    if day in ("today", "yesterday") and (at := _on_day(midnight, rest[0] if rest else "0:00")):
        return _from_wall_clock(at - timedelta(days=day == "yesterday"), now)
    if (seconds := _seconds_ago(text.strip())) is not None:
        return now - timedelta(seconds=min(seconds, now.timestamp() - 1))
    if at := _on_day(midnight, words):
        return _from_wall_clock(at if _from_wall_clock(at, now) <= now else at - timedelta(days=1), now)
    try:
        at = _parse_printed(text.strip(), now)
    except ValueError:
        hint = "2h, 1h30m, 1M (a month), 12:00, today, yesterday 22:00, 11-22 12:00, 2026-11-22 12:00"
        raise UsageError(f"{option} {text!r} is not a time", hint=hint) from None
    return at if at.tzinfo else _from_wall_clock(at, now)


def _on_day(midnight: datetime, text: str) -> datetime | None:
    """Return this time of day on the day that begins at ``midnight``, or None if the text is none."""
    clock = _CLOCK.fullmatch(text)
    return midnight.replace(hour=int(clock[1]), minute=int(clock[2]), second=int(clock[3] or 0)) if clock else None


def _seconds_ago(text: str) -> int | None:
    """Add up a span such as ``1h30m``, or return None if the text is none. Case matters only for ``M``, a month."""
    if not (ago := _AGO.fullmatch(text)):
        return None
    total, spans = 0, _SPAN.findall(ago[1])
    for number, written in spans:
        if len(spans) > 1 and (written == "M" or written.lower() == "ms"):
            return None  # 1H30M means no months, and 1s500ms no minutes
        unit = "month" if written == "M" else written.lower()
        if not (seconds := _UNITS.get(unit) or _UNITS.get(unit.removesuffix("s"))):
            return None
        total += int(number) * seconds
    return total


def _parse_printed(text: str, now: datetime) -> datetime:
    """Parse a date as the views print it. Raises ValueError.

    It may have a weekday or a zone, or lack its year.
    """
    text = re.sub(r"(?i)^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? +", "", text)
    zone = None
    if named := re.fullmatch(r"(.*:\d\d) +([A-Za-z]+|[-+]\d{2,4})", text):
        text, zone = named[1], _zone(named[2])
    if not re.fullmatch(r"\d\d-\d\d(?: .*)?", text):
        at = datetime.fromisoformat(text)
        return at.replace(tzinfo=zone) if zone else at
    for year in range(now.year, now.year - 9, -1):  # the latest such day; 29 February may be eight years ago
        with contextlib.suppress(ValueError):
            at = datetime.fromisoformat(f"{year}-{text}")
            if at.date() <= now.date() + timedelta(days=1):  # a clock may be ahead
                return at.replace(tzinfo=zone) if zone else at
    raise ValueError(text)


def _zone(name: str) -> tzinfo | None:
    """Parse UTC, an offset, or a name of the local zone.

    Raises ValueError for other names, which are not unique.
    """
    if name[0] in "+-":
        return datetime.fromisoformat(f"2000-01-01T00:00{name}").tzinfo
    local = dict(zip(time.tzname[::-1], (time.altzone, time.timezone), strict=True))
    if (west_s := {"UTC": 0, "GMT": 0, "Z": 0, **local}.get(name.upper())) is None:
        raise ValueError(name)
    return timezone(timedelta(seconds=-west_s))


def _from_wall_clock(at: datetime, now: datetime) -> datetime:
    """Return the moment when the clocks showed this time.

    In the local zone, summer time may have begun or ended since.
    """
    if now.tzname() == now.astimezone().tzname():
        with contextlib.suppress(ValueError, OverflowError):  # at the ends of the calendar
            return at.replace(tzinfo=None).astimezone()
    return at.replace(tzinfo=now.tzinfo)
