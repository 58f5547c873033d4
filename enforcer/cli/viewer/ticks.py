# SPDX-License-Identifier: GPL-2.0-or-later
"""Choose round times for the axis of a timeline, in the reader's time zone."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import count, pairwise, takewhile

from enforcer.audit.history.scan import format_seconds
from enforcer.audit.history.time_scale import STEPS, TimeScale
from enforcer.cli.viewer.page_model import Tick, format_time

_MAX_STEPS = 8  # steps between the two ends
_LABEL_ROOM = 0.12  # of the axis
_HOUR = 3600
_DAY = 24 * _HOUR
_MONTH = 30.44 * _DAY
_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, *(x * _HOUR for x in (1, 2, 3, 6, 12, 24, 48, 168)))
_STEPS_MONTHS = (1, 2, 3, 6, *(12 * x * 10**power for power in range(4) for x in (1, 2, 5)))
_A_MONDAY = datetime(2001, 1, 1)


def axis_ends(scale: TimeScale) -> tuple[str, str]:
    """Format the times of both ends of an axis, with their years if those differ."""
    form = "%m-%d %T" if _same(scale.since_s, scale.until_s, "%Y") else "%F %T"
    return format_time(format_seconds(scale.since_s), form), format_time(format_seconds(scale.until_s), form)


def _same(one_s: float, other_s: float, form: str) -> bool:
    return format_time(format_seconds(one_s), form) == format_time(format_seconds(other_s), form)


def axis_ticks(scale: TimeScale) -> list[Tick]:
    """List the ticks of an axis. After a fold, one says where the time goes on, and the round ones are minor."""
    if len(scale.stretches) == 1:
        return ticks(scale.since_s, scale.until_s)
    found: list[Tick] = []
    for (before_s, _), (from_s, _) in pairwise(scale.stretches):
        form = "%T" if _same(before_s, from_s, "%F") else "%m-%d %H:%M" if _same(before_s, from_s, "%Y") else "%F %H:%M"
        found.append(Tick(scale.step(from_s) / STEPS, format_time(format_seconds(from_s), form)))
    for from_s, to_s in scale.stretches:
        for each in (x for x in ticks(from_s, to_s) if not x.minor):
            at = scale.step(from_s + each.at * (to_s - from_s)) / STEPS
            if all(abs(at - other) >= _LABEL_ROOM for other in (0, 1, *(x.at for x in found))):
                found.append(Tick(at, each.label, minor=True))
    return sorted(found)


def ticks(since_s: float, until_s: float) -> list[Tick]:
    """List the ticks between two times in seconds since 1970. A single moment has none."""
    span_s = until_s - since_s
    if span_s <= 0:
        return []
    step_s = next((each for each in _STEPS_S if span_s <= _MAX_STEPS * each), 0)
    try:
        times = _fixed_steps(since_s, step_s) if step_s else _month_steps(since_s, span_s)
        within = sorted({at_s for at_s in takewhile(lambda at_s: at_s <= until_s, times) if at_s >= since_s})
        roundest = max(within, key=_roundness, default=0)
        return [
            Tick((at_s - since_s) / span_s, _label(at_s, step_s), minor=(number - within.index(roundest)) % 2 == 1)
            for number, at_s in enumerate(within)
        ]
    except (OverflowError, ValueError, OSError):  # no calendar holds the times of this log
        return []


def _fixed_steps(since_s: float, step_s: int) -> Iterator[float]:
    if step_s <= _HOUR:  # so the hour that comes twice in autumn has its ticks twice
        ahead_s = time.localtime(since_s).tm_gmtoff
        return count(math.floor((since_s + ahead_s) / step_s) * step_s - ahead_s, step_s)
    step = timedelta(seconds=step_s)
    first = (datetime.fromtimestamp(since_s) - _A_MONDAY) // step
    return ((_A_MONDAY + number * step).timestamp() for number in count(first))


def _month_steps(since_s: float, span_s: float) -> Iterator[float]:
    step = next((each for each in _STEPS_MONTHS if span_s <= _MAX_STEPS * each * _MONTH), _STEPS_MONTHS[-1])
    began = time.localtime(since_s)
    for month in count(math.ceil((began.tm_year * 12 + began.tm_mon - 1) / step) * step, step):
        yield datetime(month // 12, month % 12 + 1, 1).timestamp()


def _roundness(at_s: float) -> tuple[bool, ...]:
    at = time.localtime(at_s)
    return at.tm_sec == 0, at.tm_min == 0, at.tm_hour == 0, at.tm_mday == 1, at.tm_mon == 1


def _label(at_s: float, step_s: int) -> str:
    """Format the label of a tick. ``step_s`` is 0 for steps of months."""
    at = time.localtime(at_s)
    if not step_s:
        return time.strftime("%Y-%m", at)
    if step_s < 60:
        return time.strftime("%H:%M:%S", at)
    return time.strftime("%m-%d" if step_s >= _DAY or at.tm_hour == at.tm_min == 0 else "%H:%M", at)
