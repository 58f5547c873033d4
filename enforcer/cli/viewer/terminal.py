# SPDX-License-Identifier: GPL-2.0-or-later
"""Draw the blocks of a view on a terminal. Each text is escaped here."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping

from rich.table import Table
from rich.text import Text

from enforcer.audit.history.timeline import MARKS, STEPS
from enforcer.cli.viewer.fit import ColumnWidths, fitted, width_of
from enforcer.cli.viewer.page_model import Block, Grid, Lanes, Legend, Paragraph
from enforcer.cli.viewer.short_names import ShortNames
from enforcer.cli.views.render import cell
from enforcer.frontend import advice
from enforcer.frontend.output import Output
from enforcer.util.escape import PATH_LIMIT, for_terminal

_TONES = {
    "title": "bold underline",
    "heading": "bold",
    "good": "green",
    "bad": "bold red reverse",
    "warning": "yellow",
    "quiet": "dim",
    "code": "cyan",
}
_MARKS = {
    "-": "green",
    "=": "bold green",
    "?": "yellow",
    "#": "bold red",
    "w": "yellow",
    "x": "red",
    "T": "bold cyan",
    "F": "bold magenta",
    "!": "bold red reverse",
}
_ORDER = "".join(MARKS)
_NUMBER = re.compile(r"[0-9][0-9,.]*")
_BAR = 16  # cells
_HOST_COLUMNS, _DEVICE_COLUMNS = ("node", "holder"), ("LUN", "device", "part", "of")


def draw(blocks: Iterable[Block], output: Output) -> None:
    """Draw the blocks, with an empty line before each title, heading and table."""
    width, spaced = output.console.width, True
    hosts = ShortNames(hosts=True)
    short = dict.fromkeys(_HOST_COLUMNS, hosts) | dict.fromkeys(_DEVICE_COLUMNS, ShortNames())
    for block in blocks:
        heads = isinstance(block, Paragraph) and block.tone in ("title", "heading")
        if not spaced and (heads or isinstance(block, Grid)):
            output.line()
        spaced = heads
        match block:
            case Paragraph(text, "code") if advice.offers_confirm(text):
                output.advise(for_terminal(text, PATH_LIMIT), warned=block.warned, style=_TONES["code"])
            case Paragraph(text, "code"):  # whoever copies it gets one line
                output.console.print(cell(f"  {text}", _TONES["code"]), soft_wrap=True)
            case Paragraph(text, tone):
                output.draw(cell(text, _TONES.get(tone, "")))
            case Grid():
                output.draw(_grid(block, width, short))
            case Lanes():
                output.draw(*_lanes(block, width, hosts))
            case Legend():
                output.draw(*_legend(width))


def _grid(grid: Grid, width: int, short: Mapping[str, ShortNames]) -> Table:
    """Lay out a table. ``short`` has the columns of names, by their headers."""
    rows = [[f"{x:,}" if isinstance(x, int) else for_terminal(x, PATH_LIMIT) for x in row] for row in grid.rows]
    wanted = [max(map(width_of, column)) for column in zip(grid.header, *rows, strict=True)]
    if grid.bars:
        wanted[0] = max(wanted[0], 24)  # so that several such tables line up
    columns = ColumnWidths(wanted, [4] * len(wanted), width - 2 * (len(wanted) - 1))
    for at, name in enumerate(grid.header):
        if name in short and columns.widths[at] < wanted[at]:
            shown = short[name].within(columns.widths[at], (row[at] for row in rows))
            for row in rows:
                row[at] = shown[row[at]]
            least = len(name) if name in _HOST_COLUMNS and not grid.bars else columns.widths[at]
            columns.settle(at, max([least, *map(width_of, shown.values())]))
    widths = columns.widths
    bar = min(_BAR, width - sum(widths) - 2 * len(widths)) if grid.bars else 0
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for at, name in enumerate(grid.header):
        numbers = all(_NUMBER.fullmatch(row[at]) for row in rows)
        table.add_column(
            name,
            justify="right" if numbers else "left",
            overflow="fold",
            min_width=None if grid.prose else widths[at],
            no_wrap=not grid.prose or at < len(widths) - 1,
        )
    for at, row in enumerate(rows):
        cells = [Text(fitted(text, each).rstrip()) for text, each in zip(row, widths, strict=True)]
        cells[-1] = Text(row[-1]) if grid.prose else cells[-1]
        cells += [_bar(grid, at, bar)] if bar > 3 else []
        table.add_row(*cells)
    return table


def _bar(grid: Grid, row: int, width: int) -> Text:
    """Draw a bar of refusals, then would-be refusals. Each kind that occurs gets at least one cell."""
    would = grid.would[row] if grid.would else 0
    whole, refused = (math.ceil(width * each / max(grid.bars)) for each in (grid.bars[row], grid.bars[row] - would))
    if would and refused == whole:
        whole = max(whole, 2)
        refused = whole - 1
    return Text.assemble(("#" * refused, _MARKS["x"]), ("w" * (whole - refused), _MARKS["w"]))


def _legend(width: int) -> list[Text]:
    """Wrap the legend so that no mark is separated from its meaning."""
    lines: list[Text] = []
    for mark, style in _MARKS.items():
        entry = Text.assemble((mark, style), " ", MARKS[mark])
        if lines and len(lines[-1]) + 2 + len(entry) <= width:
            lines[-1] += Text("  ") + entry
        else:
            lines.append(entry)
    return lines


def _lanes(lanes: Lanes, width: int, short: ShortNames) -> Iterator[Text]:
    """Draw each lane after its name, and the times below them."""
    shown = short.within(32, map(for_terminal, lanes.lanes))
    names = max(map(width_of, shown.values()), default=0)
    space = max(10, min(STEPS, width - names - 3))
    for node, lane in lanes.lanes.items():
        marks = "".join(
            max(lane[at * STEPS // space : (at + 1) * STEPS // space], key=_ORDER.index) for at in range(space)
        )
        runs = [(found[0], _MARKS.get(found[1], "")) for found in re.finditer(r"(.)\1*", marks)]
        yield Text.assemble(fitted(shown[for_terminal(node)], names), " |", *runs, "|")
    yield cell(" " * (names + 1) + lanes.since + lanes.until.rjust(space + 2 - len(lanes.since)), "dim")
