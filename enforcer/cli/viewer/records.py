# SPDX-License-Identifier: GPL-2.0-or-later
"""Print the records of one log or several by time, for ``enforcer audit`` without a view."""

from __future__ import annotations

import heapq
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from operator import attrgetter

from enforcer.audit.log_file import has_files, is_pipe
from enforcer.audit.read import following
from enforcer.audit.read.plain_lines import as_json
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer.log_selection import SelectedLogs, print_notice, unread_messages
from enforcer.cli.viewer.mount_points import MountPointFiller
from enforcer.frontend.output import Output
from enforcer.linux.presence import exists
from enforcer.util.errors import UsageError

_BATCH = 200
_POLL_S = 0.25
_TIME = attrgetter("time")
RecordPrinter = Callable[[Sequence[AuditRecord]], None]


def make_printer(options: Namespace, logs: SelectedLogs, output: Output) -> RecordPrinter:
    """Return a function that prints records in the requested format. Raises UsageError."""
    if options.json:
        return lambda records: _print(output, map(as_json, records))
    from enforcer.cli.viewer import columns

    places = MountPointFiller((*logs.base_logs(), *logs.copies))
    if options.csv:
        names = columns.parse_columns(options.columns, columns.COLUMNS)
        output.line(",".join(names))
        return lambda records: _print(output, columns.csv_lines(places.fill(records), names))
    width = output.console.width
    from enforcer.cli.viewer.table import AuditTable

    def names_for(*, nodes: bool) -> tuple[str, ...]:
        return columns.parse_columns(
            options.columns, columns.WIDE if options.wide else columns.default_columns(width, nodes=nodes)
        )

    of_one = names_for(nodes=False)
    of_several = names_for(nodes=True)
    tables = {names: AuditTable(names, None if options.wide else width) for names in (of_one, of_several)}

    def show(records: Sequence[AuditRecord]) -> None:
        # One file may hold several nodes. It is read whole before its first record comes, unless it is followed.
        several = len(logs.paths) + len(logs.copies) > 1 or len(logs.reading.nodes()) > 1
        shown = of_several if several else of_one
        output.draw(tables[shown].render(places.fill(records) if "target" in shown else records), crop=False)

    return show


def _print(output: Output, lines: Iterable[str]) -> None:
    output.line("\n".join(lines), flush=True)


def merged(logs: SelectedLogs, wanted: RecordFilter, last: int | None) -> Iterator[AuditRecord]:
    """Return the wanted records by time, or the ``last`` of them.

    Rotated files are always read. Raises EnforcerError.

    Each log keeps its own order, also where its clock was set back.
    """
    if last is not None:
        return reversed(list(newest_first(logs, wanted, last)))
    return heapq.merge(
        *(logs.reading.oldest_first(log, wanted) for log in (*logs.base_logs(), *logs.copies)), key=_TIME
    )


def newest_first(logs: SelectedLogs, wanted: RecordFilter, limit: int | None) -> Iterator[AuditRecord]:
    """Return the wanted records of all logs, newest first. Raises EnforcerError."""
    each = [logs.reading.newest_first(log, wanted, limit) for log in reversed((*logs.base_logs(), *logs.copies))]
    return islice(heapq.merge(*each, key=_TIME, reverse=True), limit)


def show_all(records: Iterator[AuditRecord], show: RecordPrinter) -> int:
    """Print all records in batches, and return their number."""
    count = 0
    while batch := list(islice(records, _BATCH)):
        show(batch)
        count += len(batch)
    return count


def follow(logs: SelectedLogs, wanted: RecordFilter, last: int | None, show: RecordPrinter) -> None:
    """Print new records for ever, or until a pipe ends. Raises EnforcerError."""
    past = 10 if last is None and wanted.since is None else last
    for path in logs.paths:
        if not has_files(path):
            print_notice(
                f"there is no audit log at {path} yet; waiting for it. Is enforcerd running? Ctrl-C ends this."
            )
        elif exists(path) and is_pipe(path) and logs.paths[1:]:
            raise UsageError(f"{path} is a pipe, and can only be followed alone", hint="leave out --follow")
    reported, changes = set[str](), 0

    def report_unread() -> None:
        nonlocal changes
        if changes != (changes := logs.reading.changes):
            new = [each for each in logs.unread(wanted.since) if each.what not in reported]
            reported.update(each.what for each in new)
            for sentence in unread_messages(new):
                print_notice(sentence)

    sources = [following.follow(logs.reading, path, wanted, past) for path in logs.base_logs()]
    if exists(logs.paths[0]) and is_pipe(logs.paths[0]):
        for record in sources[0]:
            if record:
                show([record])
            report_unread()
        return
    while True:
        new = [filter(None, takewhile(bool, source)) for source in sources]
        count = show_all(heapq.merge(*new, key=_TIME), show)
        report_unread()
        if not count:
            time.sleep(_POLL_S)


class ClockSkewFinder:
    """Finds the differences between clocks that would put records of several nodes into a wrong order."""

    def __init__(self) -> None:
        self._ahead: dict[tuple[str, str], float] = {}
        self._ends: dict[str, tuple[int, float]] = {}  # by resource: the token that was last released, and when

    def watch(self, records: Iterable[AuditRecord]) -> Iterator[AuditRecord]:
        """Pass the records through, and note clock differences.

        No request is refused by a lease before its grant or after its end.
        """
        from enforcer.audit.history.scan import TIME_TOLERANCE_S, to_seconds

        for record in records:
            holder = record.holder
            if record.raw.get("until"):
                self._ends[str(record.raw.get("resource"))] = record.token, to_seconds(record.time)
            elif (
                holder and record.source == "store" and holder.node != record.node and (at_s := to_seconds(record.time))
            ):
                token, end_s = self._ends.get(holder.resource, (-1, 0.0))
                early_s, late_s = to_seconds(holder.since) - at_s, at_s - end_s if token == holder.token else 0
                for pair, by_s in (((holder.node, record.node), early_s), ((record.node, holder.node), late_s)):
                    if by_s > self._ahead.get(pair, TIME_TOLERANCE_S):
                        self._ahead[pair] = by_s
            yield record

    def notes(self) -> list[str]:
        """Return a note for each pair of nodes whose clocks differ."""
        return [f"The clock of {a} is at least {s:.0f} s ahead of that of {b}." for (a, b), s in self._ahead.items()]
