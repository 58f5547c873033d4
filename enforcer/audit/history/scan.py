# SPDX-License-Identifier: GPL-2.0-or-later
"""One pass through logs, in batches, so that the memory does not grow with them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from enforcer.audit.read.log_reader import Batch, LogReader
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.unread import overlaps_period
from enforcer.audit.record import stamp

REFUSING_EFFECTS = ("refuse", "would-refuse")
#: A lease store has "since" in whole seconds, and a record is made a moment after the store has answered.
TIME_TOLERANCE_S = 2.0
LATEST_S = 2.5e11  # the year 9892: later times cannot be shown in every time zone


@dataclass(slots=True)
class ScanScope:
    """The records that an answer was made from. Times are RFC 3339 in UTC."""

    records: int = 0
    first: str = ""
    last: str = ""
    nodes: list[str] = field(default_factory=list)
    damaged: int = 0  # lines that are no records
    lost: int = 0  # records that the daemon could not write


def count_missing(reader: LogReader, since: datetime | None, scope: ScanScope) -> None:
    """Fill in the damaged lines and lost records, whatever the filters: nobody knows what they held."""
    scope.damaged = sum(
        x.count for x in reader.unreadable if x.kind == "damaged" and overlaps_period(x.after, x.before, since, None)
    )
    scope.lost = sum(count for count, gap in reader.lost if overlaps_period("", gap.before, since, None))


def filter_batches(
    batches: Iterable[Batch],
    wanted: RecordFilter,
    scope: ScanScope,
    unfiltered: Callable[[list[Any]], None] | None = None,
) -> Iterator[list[Any]]:
    """Yield the wanted records of each batch, and note their number, times and nodes in ``scope``."""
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


def to_seconds(time: str) -> float:
    """Convert a time to seconds since 1970; 0 if it is invalid."""
    try:
        found = datetime.fromisoformat(time).timestamp()
    except (ValueError, OverflowError):
        return 0.0
    return found if 0 < found < LATEST_S else 0.0


def all_to_seconds(times: list[str]) -> list[float]:
    """Convert many times like ``to_seconds``, but faster."""
    with contextlib.suppress(ValueError, OverflowError):
        found = [*map(datetime.timestamp, map(datetime.fromisoformat, times))]
        if min(found) > 0 and max(found) < LATEST_S:
            return found
    return [*map(to_seconds, times)]


def format_seconds(time_s: float) -> str:
    """Format seconds since 1970 as RFC 3339 in UTC."""
    return stamp(datetime.fromtimestamp(time_s, UTC))
