# SPDX-License-Identifier: GPL-2.0-or-later
"""One pass through logs, in batches, so that the memory does not grow with them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from enforcer.audit.read.reading import Batch, Reading
from enforcer.audit.read.unread import meets
from enforcer.audit.read.wanted import Wanted
from enforcer.audit.record import stamp

STOPPED = ("refuse", "would-refuse")
#: A lease store has "since" in whole seconds, and a record is made a moment after the store has answered.
BLUR_S = 2.0
LATEST_S = 2.5e11  # the year 9892: later times cannot be shown in every time zone


@dataclass(slots=True)
class Scope:
    """What an answer was made from. Times are RFC 3339 in UTC."""

    records: int = 0
    first: str = ""
    last: str = ""
    nodes: list[str] = field(default_factory=list)
    damaged: int = 0  # lines that are no records
    lost: int = 0  # records that the daemon could not write


def count_missing(reading: Reading, since: datetime | None, scope: Scope) -> None:
    """Fill in the damaged lines and lost records, whatever the filters: nobody knows what they held."""
    scope.damaged = sum(x.count for x in reading.spots if x.kind == "damaged" and meets(x.after, x.before, since, None))
    scope.lost = sum(count for count, gap in reading.lost if meets("", gap.before, since, None))


def choose(
    batches: Iterable[Batch], wanted: Wanted, scope: Scope, unfiltered: Callable[[list[Any]], None] | None = None
) -> Iterator[list[Any]]:
    """The wanted records of each batch. It notes their number, times and nodes in ``scope``."""
    nodes = set[str]()
    for batch in batches:
        if lines := [line for _, line in batch]:
            if unfiltered is not None:
                unfiltered(lines)
            for keep in wanted.filters:
                lines = list(filter(keep, lines))
            if times := [*filter(None, (scope.first, scope.last)), *[line.time for line in lines if line.time]]:
                scope.first, scope.last = min(times), max(times)
            scope.records += len(lines)
            nodes.update([line.node for line in lines])
            yield lines
    scope.nodes = sorted(nodes)


def seconds(time: str) -> float:
    """Since 1970; 0 for what is no time."""
    try:
        found = datetime.fromisoformat(time).timestamp()
    except (ValueError, OverflowError):
        return 0.0
    return found if 0 < found < LATEST_S else 0.0


def each_in_seconds(times: list[str]) -> list[float]:
    """As ``seconds`` of each, but quicker."""
    with contextlib.suppress(ValueError, OverflowError):
        found = [*map(datetime.timestamp, map(datetime.fromisoformat, times))]
        if min(found) > 0 and max(found) < LATEST_S:
            return found
    return [*map(seconds, times)]


def written(time_s: float) -> str:
    """RFC 3339 in UTC."""
    return stamp(datetime.fromtimestamp(time_s, UTC))
