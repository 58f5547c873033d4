# SPDX-License-Identifier: GPL-2.0-or-later
"""The table of who holds what, with one row for each use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.text import Text

from enforcer.audit.sentence import to_local_time
from enforcer.cli.viewer.short_names import ShortNames
from enforcer.cli.views.held_uses import HeldUse, held_uses
from enforcer.cli.views.narrow_table import GAP, segments, side_by_side
from enforcer.cli.views.render import cell
from enforcer.util.escape import ELLIPSIS
from enforcer.util.json_fields import mapping, mappings, text

_HEADER = ("name", "holder", "state", "since", "use")
_STYLES = {"held": "green", "conflict": "bold red", "damaged": "bold red", "stranded": "bold red"}
_SHORT_NODE = 12  # a name of this length keeps its domain


def use_table(who: Mapping[str, object], *, limit: int | None = None) -> list[RenderableType]:
    """Render the uses in the daemon's answer to ``who``, at most ``limit`` of them; nothing if there is none."""
    uses = held_uses(who)
    shown = uses[:limit]
    more = [cell(f"and {len(uses) - len(shown)} more, which enforcer who lists")] if len(shown) < len(uses) else []
    return [*table_of(shown, short_node_names(who)), *more]


def table_of(uses: Sequence[HeldUse], nodes: Mapping[str, str]) -> list[RenderableType]:
    """Render these uses; nothing if there is none. ``nodes`` has the short names of their holders."""
    now = datetime.now().astimezone()
    rows = [
        (
            cell(use.label),
            cell(nodes[use.node]),
            cell(use.state, _STYLES.get(use.state, "yellow")),
            cell(_since(use.since, now)),
            cell(use.purpose),
        )
        for use in uses
    ]
    return [_UseTable(rows)] if rows else []


def short_node_names(who: Mapping[str, object]) -> dict[str, str]:
    """Return each node's name without as much of its domain as tells no two apart."""
    holders = (mapping(lease, "holder") for lease in mappings(who, "leases"))
    names = sorted({text(each, "node") for each in (*mappings(who, "nodes"), *holders)})
    width = max((_SHORT_NODE, *(len(name.partition(".")[0]) for name in names)))
    while True:  # a name that is cut in the middle could not be typed
        short = ShortNames(hosts=True).within(width, names)
        if all(ELLIPSIS not in each or each == name for name, each in short.items()):
            return short
        width += 1 + width // 8


def _since(at: datetime | None, now: datetime) -> str:
    """Format a time as ps does: the hour if it is today, else the day, or else the year."""
    if (began := to_local_time(at)) is None:
        return "?"
    if began.date() == now.date():
        return f"{began:%H:%M}"
    return f"{began:%b %d}" if abs(now - began).days < 360 else f"{began:%Y}"


class _UseTable:
    """A table in which only a row that is too wide takes a second line. No name is cut, so each can be copied."""

    def __init__(self, rows: Sequence[Sequence[Text]]) -> None:
        self._rows = [[Text(label, style="bold") for label in _HEADER], *rows]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        return segments(self._lines(options.max_width), console)

    def _lines(self, width: int) -> Iterator[Text]:
        middle = [max(row[at].cell_len for row in self._rows) + GAP for at in (1, 2, 3)]
        room = width - sum(middle) - GAP  # for the name and the use
        sizes = [(row[0].cell_len, row[-1].cell_len) for row in self._rows]

        def extra_lines(first: int) -> int:
            return sum((name > first) + (first + use > room) for name, use in sizes)

        fitting = (name for name, _ in sizes if sizes[0][0] <= name <= room - sizes[0][1])
        first = min(sorted(set(fitting), reverse=True), key=extra_lines, default=sizes[0][0])
        widths = [first + GAP, *middle, 0]
        for name, *cells, use in self._rows:
            if alone := name.cell_len > first:
                yield name
            beside = first + use.cell_len <= room
            yield side_by_side([Text() if alone else name, *cells, use if beside else Text()], widths)
            if use.plain and not beside:
                yield Text(" " * max(0, min(width - use.cell_len, sum(widths)))) + use
