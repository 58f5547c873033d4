# SPDX-License-Identifier: GPL-2.0-or-later
"""The lines of ``enforcer top``, and the handling of its keys. Nothing here touches a terminal."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from textwrap import TextWrapper

from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer.columns import COLUMNS
from enforcer.cli.viewer.fit import ColumnWidths, fitted, width_of
from enforcer.cli.viewer.page_model import Paragraph, counted, format_time
from enforcer.cli.viewer.short_names import ShortNames
from enforcer.cli.viewer.top_snapshot import TopRow, TopSnapshot

_ORDERS: dict[str, Callable[[TopRow], tuple[object, ...]]] = {
    "trouble": lambda row: (not row.dead, not row.holders, row.resource),
    "LUN": lambda row: (row.resource,),
    "holder": lambda row: (not row.holders, sorted(row.holders), row.resource),
    "since": lambda row: (not row.holders, row.since, row.resource),
}
_HELP = """\
EX, CW, PR   the node holds the lease in this mode, and lives
STRANDED     it is gone but may still write; enforcer who says what to run
.            it sees the LUN

Up Down PgUp PgDn Home End   scroll
Left Right                   other nodes
F4 \\ F3 /                    filter; Enter keeps it, Esc ends it
F6 > .                       sort by the next column
I                            invert the order
Z                            pause
F10 q                        quit

Any key goes back."""
_MAX_LISTED = 3  # warnings and waiting callers
_FAR = 1 << 30


@dataclass(slots=True)
class TopScreen:
    """The state of the screen, as the keys have set it."""

    top: int = 0
    left: int = 0
    page: int = 1
    order: int = 0
    inverted: bool = False
    filter: str = ""
    typing: bool = False
    paused: bool = False
    shows_help: bool = False

    def press(self, key: str) -> bool:
        """Handle a character, or a key as curses names it. Return False if it means quit."""
        moves = {
            "KEY_UP": -1,
            "KEY_DOWN": 1,
            "KEY_PPAGE": -self.page,
            "KEY_NPAGE": self.page,
            "KEY_HOME": -_FAR,
            "KEY_END": _FAR,
        }
        if self.shows_help:
            self.shows_help = False
        elif key == "\x1b":
            self.filter, self.typing = "", False
        elif self.typing and key in ("KEY_BACKSPACE", "\x7f", "\b"):
            self.filter = self.filter[:-1]
        elif self.typing and len(key) == 1:
            self.filter += key if key.isprintable() else ""
            self.typing = key != "\n"
        elif key in ("q", "KEY_F(10)"):
            return False
        else:
            self.top += moves.get(key, 0)
            self.left += {"KEY_LEFT": -1, "KEY_RIGHT": 1}.get(key, 0)
            self.order = (self.order + (key in (">", ".", "KEY_F(6)"))) % len(_ORDERS)
            self.inverted ^= key == "I"
            self.paused ^= key == "Z"
            self.typing |= key in ("/", "\\", "KEY_F(3)", "KEY_F(4)")
            self.shows_help = key in ("h", "?", "KEY_F(1)")
        return True

    def lines(self, snapshot: TopSnapshot, width: int, height: int | None) -> list[Paragraph]:
        """Return ``height`` lines of exactly ``width`` cells.

        Without a height it returns all lines, and no key bar.
        """
        above, below = _header_lines(snapshot), _footer_lines(snapshot, width)
        if height is not None and len(above) + len(below) + 5 > height:
            below = []
        rows = sorted(filter(self._fits, snapshot.rows), key=list(_ORDERS.values())[self.order], reverse=self.inverted)
        self.page = max(1, len(rows) if height is None else height - len(above) - len(below) - 2)
        self.top = max(0, min(self.top, len(rows) - self.page))
        shown = rows[self.top : self.top + self.page]
        found = [*above, *self._matrix(snapshot, shown, width), *[Paragraph("")] * (self.page - len(shown)), *below]
        if height is not None:
            found.append(Paragraph(self._key_bar(f"{self.top + len(shown)}/{len(rows)}"), "title"))
        found = [*map(Paragraph, _HELP.split("\n"))] if self.shows_help else found
        return [Paragraph(fitted(each.text, width, name=False), each.tone) for each in found[:height]]

    def _fits(self, row: TopRow) -> bool:
        return self.filter.lower() in " ".join((row.resource, row.use, *row.holders, *row.holders.values())).lower()

    def _matrix(self, snapshot: TopSnapshot, rows: list[TopRow], width: int) -> list[Paragraph]:
        """Return the header, and a line for each row with a column for each node in sight."""
        nodes = all_nodes = sorted({*snapshot.nodes, *(node for row in snapshot.rows for node in row.holders)})
        max_nodes = max(1, (width - 50) // 10)
        more = ["holder"] if len(nodes) > max_nodes else []  # its column may be out of sight
        max_nodes = max(1, max_nodes - len(more))
        self.left = max(0, min(self.left, len(nodes) - max_nodes))
        nodes = nodes[self.left : self.left + max_nodes]
        table = [["LUN", *more, *nodes, "since", "use"]]
        for row in rows:
            cells = [row.holders.get(node) or ("." if node in row.seen_by else "") for node in nodes]
            holder = [_holders(row, {})] if more else []
            table.append([row.resource, *holder, *cells, format_time(row.since, "%m-%d %H:%M"), row.use])
        columns = _columns_of(table, width)
        # Names out of sight count too: a text must not stand for another name after a scroll.
        places = range(1 + len(more), 1 + len(more) + len(nodes))
        short = {node: node for node in all_nodes}
        if any(width_of(table[0][at]) > columns.widths[at] for at in places) or (
            more and any(width_of(line[1]) > columns.widths[1] for line in table)
        ):
            short = ShortNames(hosts=True).within(max(columns.widths[1 : places.stop]), all_nodes)
            table[0][places.start : places.stop] = [short[node] for node in nodes]
            for line, row in zip(table[1:], rows, strict=True):
                line[1 : places.start] = [_holders(row, short)] * len(more)
            columns = _columns_of(table, width)
        for at in places:
            columns.settle(at, max(columns.widths[at], width_of(table[0][at])))
        names = [[x.resource for x in snapshot.rows], [_holders(x, short) for x in snapshot.rows]]
        for at in range(places.start):
            shown = ShortNames().within(columns.widths[at], names[at])
            for line in table[1:]:
                line[at] = shown[line[at]]
            columns.settle(at, max([columns.widths[at], *(width_of(line[at]) for line in table[1:])]))
        widths = columns.widths
        header, *texts = ("  ".join(map(fitted, cells, widths)) for cells in table)
        drawn = (
            Paragraph(text, "bad" if x.dead else "good" if x.holders else "")
            for x, text in zip(rows, texts, strict=True)
        )
        return [Paragraph(header, "title"), *drawn]

    def _key_bar(self, place: str) -> str:
        if self.typing:
            return f"Enter Done  Esc Clear  Filter: {self.filter}_"
        shown = f"F4 Filter{f': {self.filter}' if self.filter else ''}  F6 Sort: {list(_ORDERS)[self.order]}"
        return f"F1 Help  {shown}  F10 Quit  {place}{'  PAUSED' if self.paused else ''}"


def _holders(row: TopRow, short: Mapping[str, str]) -> str:
    return "!" * row.dead + ",".join(short.get(node, node) for node in row.holders)


def _columns_of(table: list[list[str]], width: int) -> ColumnWidths:
    wanted = [max(map(width_of, column)) for column in zip(*table, strict=True)]
    return ColumnWidths(wanted, [8] * len(wanted), width - 2 * len(wanted) + 2)


def _header_lines(snapshot: TopSnapshot) -> list[Paragraph]:
    gone = sorted(node for node, lives in snapshot.nodes.items() if not lives)
    leases = counted(sum(len(row.holders) for row in snapshot.rows), "lease")
    alive = f"{len(snapshot.nodes) - len(gone)} of {counted(len(snapshot.nodes), 'node')} alive"
    problems = [*(snapshot.findings or snapshot.warnings), *snapshot.unread]
    warnings = [
        *problems[:_MAX_LISTED],
        *([f"and {len(problems) - _MAX_LISTED} more: enforcer status"] if problems[_MAX_LISTED:] else []),
        *([f"gone: {', '.join(gone)}"] if gone else []),
    ]
    counts = "the leases are not known" if snapshot.doubt else f"{leases}, {alive}"
    first = f"{snapshot.node}: {snapshot.state}; {counts}" if snapshot.node else snapshot.state
    return [Paragraph(first, "heading"), *(Paragraph(f"!! {each}", "bad") for each in warnings), Paragraph("")]


def _title_of(refusals: list[AuditRecord]) -> str:
    would = [each.effect == "would-refuse" for each in refusals]
    if not any(would):
        return "Latest refusals" if refusals else "Latest refusals: none"
    return "Latest would-be refusals" if all(would) else "Latest refusals and would-be refusals"


def _footer_lines(snapshot: TopSnapshot, width: int) -> list[Paragraph]:
    # The step comes last in its line, so a cut would hide it.
    fold = TextWrapper(max(width, 40), subsequent_indent=" " * 8, max_lines=3, break_on_hyphens=False).wrap
    refusals = (
        "  ".join(COLUMNS[name](x) for name in ("time", "event", "effect", "what", "why"))
        for x in snapshot.refusals[::-1]
    )
    return [
        Paragraph(""),
        Paragraph(f"Waiting: {len(snapshot.waiting)}", "heading"),
        *(Paragraph(line, "warning") for each in snapshot.waiting[:_MAX_LISTED] for line in fold(each)),
        *(
            [Paragraph(f"and {len(snapshot.waiting) - _MAX_LISTED} more", "warning")]
            if snapshot.waiting[_MAX_LISTED:]
            else []
        ),
        Paragraph(_title_of(snapshot.refusals), "heading"),
        *map(Paragraph, refusals),
    ]
