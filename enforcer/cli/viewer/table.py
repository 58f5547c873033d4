# SPDX-License-Identifier: GPL-2.0-or-later
"""The table of ``enforcer audit``: one row for each record, in columns as wide as their content.

The reason of a refusal and the sentence of a note go on in indented lines. Records come in batches, as long as a log is
followed. Columns only grow, and then the header is shown again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from rich.cells import set_cell_size
from rich.segment import Segment, Segments
from rich.style import Style

from enforcer.audit.read.view import AuditRecord
from enforcer.audit.sentence import to_local_time
from enforcer.cli.viewer.columns import ALARM, COLUMNS
from enforcer.cli.viewer.fit import ColumnWidths, fitted, width_of
from enforcer.cli.viewer.short_names import ShortNames
from enforcer.model.events import LEASE_GONE

_EFFECTS = {"permit": Style(color="green"), "REFUSE": Style(color="red", bold=True), "would": Style(color="yellow")}
_ALARM, _DIM, _BOLD = Style(color="red", bold=True, reverse=True), Style(dim=True), Style(bold=True)
_MIN_WIDTHS = {"time": 8, "event": 18, "effect": 6, "ms": 6, "token": 13}  # what one types or counts with is not cut
_HOST_COLUMNS = ("node", "holder")
_NAME_COLUMNS = (*_HOST_COLUMNS, "lun", "device", "target", "what", "rule", "caller")
_INDENT = " " * 9  # below the time
_NOTE_CELLS = ("time", "node", "event", "effect")  # the sentence of a note takes the space of all others


def _short_requests(requests: Sequence[tuple[AuditRecord, str]], width: int, short: ShortNames) -> list[str]:
    """Drop the filesystem type from each request that is too wide, and shorten its device."""
    devices = [record.device_name for record, _ in requests]
    rooms = {x.kind: width - width_of(x.kind) - 1 for x, text in requests if width_of(text) > width}
    shown = {room: short.within(room, devices) for room in sorted({*rooms.values()})}
    return [
        _cut_kind(x.kind, shown[rooms[x.kind]][x.device_name], width) if width_of(text) > width else text
        for x, text in requests
    ]


def _short_callers(callers: Sequence[tuple[AuditRecord, str]], width: int, short: ShortNames) -> list[str]:
    """Cut the end of each caller that is too wide. If that would reach its program, shorten the program alone."""
    programs = short.within(width, (record.caller.comm for record, _ in callers))
    return [
        fitted(text, width, name=False).rstrip()
        if width_of(text) <= width or width_of(record.caller.comm) + 2 <= width
        else programs[record.caller.comm]
        for record, text in callers
    ]


def _cut_kind(kind: str, device: str, width: int) -> str:
    """Join a kind and its device. Only a kind that is too wide by itself is cut."""
    return f"{kind if width_of(kind) < width - 1 else fitted(kind, max(width - 2, 1), name=False)} {device}"


class AuditTable:
    """A table of audit records. ``width`` is None if nothing is to be cut."""

    def __init__(self, names: Sequence[str], width: int | None) -> None:
        self._names, self._width = names, width
        self._wanted = [len(name) for name in names]
        self._widths: list[int] = []
        self._day = ""
        self._short = {x: ShortNames(hosts=x in _HOST_COLUMNS) for x in _NAME_COLUMNS if x in names}
        self._needed: dict[tuple[int, int], int] = {}  # by column and its share, so that it does not shrink again
        self._note_at = next((at for at, name in enumerate(names) if name not in _NOTE_CELLS), len(names))

    def render(self, records: Sequence[AuditRecord]) -> Segments:
        """Render the next rows."""
        return Segments(self._segments(records))

    def _segments(self, records: Sequence[AuditRecord]) -> Iterator[Segment]:
        rows = [
            [COLUMNS[name](x) for name in (self._names if x.effect else self._names[: self._note_at])] for x in records
        ]
        for row in rows:
            self._wanted[: len(row)] = map(max, self._wanted, map(width_of, row))
        before, self._widths = self._widths, list(self._wanted)
        if self._width is not None:
            least = [_MIN_WIDTHS.get(name, 3) for name in self._names]
            columns = ColumnWidths(self._wanted, least, self._width - len(least) + 1)
            for name in self._short:
                self._shorten(name, records, rows, columns)
            self._widths = columns.widths
        if self._width is None or sum(self._widths) + 2 * len(self._widths) <= self._width:
            self._widths = [each + 1 for each in self._widths]  # there is room for wider gaps
        if before != self._widths:
            yield from (Segment(" ".join(self._cells(self._names)).rstrip(), _BOLD), Segment.line())
        for _, alike in groupby(zip(records, rows, strict=True), key=lambda pair: self._group_of(pair[0])):
            (record, row), *repeats = alike
            at = to_local_time(record.when)
            if at and (day := f"{at:%A, %Y-%m-%d}") != self._day:
                self._day = day
                yield from (Segment(f"-- {day} --", _DIM), Segment.line())
            yield from self._request(record, row) if record.effect else self._note(record, row)
            yield Segment.line()
            if repeats:
                yield from (Segment(f"{_INDENT}and {len(repeats)} more, which --wide lists", _DIM), Segment.line())

    def _group_of(self, record: AuditRecord) -> object:
        """Return a key that only the equal notes of a self-test share. Each set-up writes a screenful of them."""
        if record.kind == "selftest" and self._width is not None:
            return record.node, COLUMNS["why"](record)
        return object()

    def _shorten(self, name: str, records: Sequence[AuditRecord], rows: list[list[str]], columns: ColumnWidths) -> None:
        """Shorten the names in one column of the rows, and settle its width."""
        at = self._names.index(name)
        width, short = columns.widths[at], self._short[name]
        having = [(record, row) for record, row in zip(records, rows, strict=True) if at < len(row)]
        if shorten := {"what": _short_requests, "caller": _short_callers}.get(name):
            texts = shorten([(record, row[at]) for record, row in having], width, short)
        else:
            shown = short.within(width, (row[at] for _, row in having))
            texts = [shown[row[at]] for _, row in having]
        for (_, row), text in zip(having, texts, strict=True):
            row[at] = text
        least = self._needed.get((at, width), min(len(name), width) if name in _HOST_COLUMNS else width)
        self._needed[at, width] = max([least, *map(width_of, texts)])
        columns.settle(at, self._needed[at, width])

    def _cells(self, row: Sequence[str]) -> list[str]:
        return [
            fitted(text.rjust(width) if name == "ms" else text, width, name=name not in ("why", "caller"))
            for name, width, text in zip(self._names, self._widths, row, strict=False)
        ]

    def _request(self, record: AuditRecord, row: list[str]) -> Iterator[Segment]:
        cells = self._cells(row)
        at = self._names.index("effect") if "effect" in self._names else 0
        yield Segment("".join(f"{cell} " for cell in cells[:at]))
        yield Segment(cells[at], _EFFECTS.get(row[at]))
        yield Segment("".join(f" {cell}" for cell in cells[at + 1 :]).rstrip())
        if record.effect != "permit" and "why" in self._names:
            at = self._names.index("why")
            for line in self._folded(_INDENT + row[at]) if width_of(row[at]) > self._widths[at] else ():
                yield from (Segment.line(), Segment(line))

    def _note(self, record: AuditRecord, row: list[str]) -> Iterator[Segment]:
        alarm = COLUMNS["effect"](record) == ALARM
        text = " ".join(
            (*self._cells(row), f"{record.kind.upper() if alarm else record.kind}: {COLUMNS['why'](record)}")
        )
        if record.kind == LEASE_GONE and self._width:  # they are many, and no news
            text = fitted(text, self._width, name=False)
        for number, line in enumerate(self._folded(text.rstrip())):
            yield from [Segment.line()] if number else ()
            yield Segment(line, _ALARM if alarm else _DIM)

    def _folded(self, text: str) -> Iterator[str]:
        """Break a line at blanks, and a longer word anywhere."""
        width = max(self._width or width_of(text), len(_INDENT) + 2)
        while width_of(text) > width:
            line = set_cell_size(text, width + 1).rpartition(" ")[0].rstrip()
            if len(line) <= len(_INDENT):
                line = set_cell_size(text, width).rstrip()
            yield line
            text = _INDENT + text[len(line) :].lstrip()
        yield text
