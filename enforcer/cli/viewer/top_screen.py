# SPDX-License-Identifier: GPL-2.0-or-later
"""The lines of ``enforcer top``, and what its keys do. Nothing here touches a terminal."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from textwrap import TextWrapper

from enforcer.audit.read.view import Record
from enforcer.cli.viewer.columns import COLUMNS
from enforcer.cli.viewer.fit import fitted, shared, width_of
from enforcer.cli.viewer.now import Now, Row
from enforcer.cli.viewer.page import Words, counted, moment

_ORDERS: dict[str, Callable[[Row], tuple[object, ...]]] = {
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
_LISTED = 3  # warnings and waiting callers
_FAR = 1 << 30


@dataclass(slots=True)
class Screen:
    """What the keys have set."""

    top: int = 0
    left: int = 0
    page: int = 1
    order: int = 0
    inverted: bool = False
    filter: str = ""
    typing: bool = False
    paused: bool = False
    helping: bool = False

    def press(self, key: str) -> bool:
        """A character, or a key as curses names it. False if it means the end."""
        moves = {
            "KEY_UP": -1,
            "KEY_DOWN": 1,
            "KEY_PPAGE": -self.page,
            "KEY_NPAGE": self.page,
            "KEY_HOME": -_FAR,
            "KEY_END": _FAR,
        }
        if self.helping:
            self.helping = False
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
            self.helping = key in ("h", "?", "KEY_F(1)")
        return True

    def lines(self, now: Now, width: int, height: int | None) -> list[Words]:
        """So many, each exactly so wide; without a height, all there are, and no keys."""
        above, below = _above(now), _below(now, width)
        if height is not None and len(above) + len(below) + 5 > height:
            below = []
        rows = sorted(filter(self._fits, now.rows), key=list(_ORDERS.values())[self.order], reverse=self.inverted)
        self.page = max(1, len(rows) if height is None else height - len(above) - len(below) - 2)
        self.top = max(0, min(self.top, len(rows) - self.page))
        shown = rows[self.top : self.top + self.page]
        found = [*above, *self._matrix(now, shown, width), *[Words("")] * (self.page - len(shown)), *below]
        if height is not None:
            found.append(Words(self._keys(f"{self.top + len(shown)}/{len(rows)}"), "title"))
        found = [*map(Words, _HELP.split("\n"))] if self.helping else found
        return [Words(fitted(each.text, width, name=False), each.tone) for each in found[:height]]

    def _fits(self, row: Row) -> bool:
        return self.filter.lower() in " ".join((row.resource, row.use, *row.holders, *row.holders.values())).lower()

    def _matrix(self, now: Now, rows: list[Row], width: int) -> list[Words]:
        nodes, room = (
            sorted({*now.nodes, *(node for row in now.rows for node in row.holders)}),
            max(1, (width - 50) // 10),
        )
        more = ["holder"] if len(nodes) > room else []  # its column may be out of sight
        room = max(1, room - len(more))
        self.left = max(0, min(self.left, len(nodes) - room))
        nodes = nodes[self.left : self.left + room]
        table = [["LUN", *more, *nodes, "since", "use"]]
        for row in rows:
            cells = [row.holders.get(node) or ("." if node in row.seen_by else "") for node in nodes]
            holder = ["!" * row.dead + ",".join(row.holders)] if more else []
            table.append([row.resource, *holder, *cells, moment(row.since, "%m-%d %H:%M"), row.use])
        wanted = [max(map(width_of, column)) for column in zip(*table, strict=True)]
        widths = shared(wanted, [8] * len(wanted), width - 2 * len(wanted) + 2)
        header, *texts = ("  ".join(map(fitted, cells, widths)) for cells in table)
        drawn = (
            Words(text, "bad" if x.dead else "good" if x.holders else "") for x, text in zip(rows, texts, strict=True)
        )
        return [Words(header, "title"), *drawn]

    def _keys(self, place: str) -> str:
        if self.typing:
            return f"Enter Done  Esc Clear  Filter: {self.filter}_"
        shown = f"F4 Filter{f': {self.filter}' if self.filter else ''}  F6 Sort: {list(_ORDERS)[self.order]}"
        return f"F1 Help  {shown}  F10 Quit  {place}{'  PAUSED' if self.paused else ''}"


def _above(now: Now) -> list[Words]:
    gone = sorted(node for node, lives in now.nodes.items() if not lives)
    leases = counted(sum(len(row.holders) for row in now.rows), "lease")
    alive = f"{len(now.nodes) - len(gone)} of {counted(len(now.nodes), 'node')} alive"
    troubles = [*(now.findings or now.warnings), *now.unread]
    warnings = [
        *troubles[:_LISTED],
        *([f"and {len(troubles) - _LISTED} more: enforcer status"] if troubles[_LISTED:] else []),
        *([f"gone: {', '.join(gone)}"] if gone else []),
    ]
    counts = "the leases are not known" if now.doubt else f"{leases}, {alive}"
    first = f"{now.node}: {now.state}; {counts}" if now.node else now.state
    return [Words(first, "heading"), *(Words(f"!! {each}", "bad") for each in warnings), Words("")]


def _title_of(refusals: list[Record]) -> str:
    would = [each.effect == "would-refuse" for each in refusals]
    if not any(would):
        return "Latest refusals" if refusals else "Latest refusals: none"
    return "Latest would-be refusals" if all(would) else "Latest refusals and would-be refusals"


def _below(now: Now, width: int) -> list[Words]:
    # The step comes last in its line, so a cut would hide it.
    fold = TextWrapper(max(width, 40), subsequent_indent=" " * 8, max_lines=3, break_on_hyphens=False).wrap
    refusals = (
        "  ".join(COLUMNS[name](x) for name in ("time", "event", "effect", "what", "why")) for x in now.refusals[::-1]
    )
    return [
        Words(""),
        Words(f"Waiting: {len(now.waiting)}", "heading"),
        *(Words(line, "warning") for each in now.waiting[:_LISTED] for line in fold(each)),
        *([Words(f"and {len(now.waiting) - _LISTED} more", "warning")] if now.waiting[_LISTED:] else []),
        Words(_title_of(now.refusals), "heading"),
        *map(Words, refusals),
    ]
