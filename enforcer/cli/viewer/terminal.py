# SPDX-License-Identifier: GPL-2.0-or-later
"""Draw the blocks of a view on a terminal. Each text is escaped here."""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterator, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from enforcer.audit.history.time_scale import STEPS
from enforcer.audit.history.timeline import MARKS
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
    ".": "yellow",
    ":": "yellow",
    "?": "yellow",
    "*": "bold red",
    "/": "dim",
    "w": "yellow",
    "x": "red",
    "T": "bold cyan",
    "F": "bold magenta",
    "!": "bold red reverse",
}
_ORDER = "".join(MARKS)
_NUMBER = re.compile(r"[0-9][0-9,.]*")
_BAR = 16  # cells
_LANE_NAME = 32  # cells at most
_LANE = 24  # cells that a lane keeps, with its frame, on a narrow screen
#: What the names in a column are names of, by its header.
_NAMES_OF = {
    **dict.fromkeys(("node", "holder", "logged by"), "node"),
    **dict.fromkeys(("LUN", "device", "part", "of"), "device"),
    "rule": "rule",
    "program": "program",
}


class _ScreenNames:
    """Shortens a name so that it differs from all others of its kind on the screen, also those that stand whole."""

    def __init__(self, blocks: Sequence[Block]) -> None:
        self._short = {kind: ShortNames(hosts=kind == "node") for kind in _NAMES_OF.values()}
        self._names = {kind: dict[str, None]() for kind in self._short}
        for kind, name in (each for block in blocks for each in _names_in(block)):
            self._names[kind][for_terminal(name, PATH_LIMIT)] = None

    def within(self, kind: str, width: int) -> Mapping[str, str]:
        """Return what to show for each escaped name of a kind."""
        return self._short[kind].within(width, self._names[kind])


def _names_in(block: Block) -> Iterator[tuple[str, str]]:
    """Yield each name in a block, after its kind."""
    match block:
        case Paragraph():
            yield from (("node", node) for node in block.nodes)
        case Grid():
            for at, header in enumerate(block.header):
                yield from ((_NAMES_OF[header], str(row[at])) for row in block.rows if header in _NAMES_OF)
        case Lanes():
            for part, _, node in (name.rpartition(" ") for name in block.lanes):
                yield from (("device", part), ("node", node))


def draw(blocks: Sequence[Block], output: Output) -> None:
    """Draw the blocks, with an empty line before each title, heading and table."""
    width, spaced, short = output.console.width, True, _ScreenNames(blocks)
    charts = [block for block in blocks if isinstance(block, Lanes)]
    # All are of one width, so that a column is the same time in each LUN.
    names = _lane_names(charts, short, max(8, min(_LANE_NAME, width - _LANE)))
    indent = max(map(width_of, names.values()), default=0)
    space = max(10, min(STEPS, width - indent - 3))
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
                output.draw(*_lanes(block, names, indent, space), *_axis(block, indent, space))
            case Legend():
                drawn = {mark for each in charts for lane in each.lanes.values() for mark in _squeezed(lane, space)}
                output.draw(*_legend(drawn, width))


def _grid(grid: Grid, width: int, short: _ScreenNames) -> Table:
    """Lay out a table."""
    rows = [[f"{x:,}" if isinstance(x, int) else for_terminal(x, PATH_LIMIT) for x in row] for row in grid.rows]
    wanted = [max(map(width_of, column)) for column in zip(grid.header, *rows, strict=True)]
    if grid.bars:
        wanted[0] = max(wanted[0], 24)  # so that several such tables line up
    columns = ColumnWidths(wanted, [4] * len(wanted), width - 2 * (len(wanted) - 1))
    for at, name in enumerate(grid.header):
        if (kind := _NAMES_OF.get(name)) and columns.widths[at] < wanted[at]:
            shown = short.within(kind, columns.widths[at])
            for row in rows:
                row[at] = shown[row[at]]
            least = len(name) if kind == "node" and not grid.bars else columns.widths[at]
            columns.settle(at, max([least, *(width_of(row[at]) for row in rows)]))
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


def _legend(drawn: Container[str], width: int) -> list[Text]:
    """Explain the marks that are drawn. Lines wrap so that no mark is separated from its meaning."""
    lines: list[Text] = []
    for mark in (each for each in _MARKS if each in drawn):
        entry = Text.assemble((mark, _MARKS[mark]), " ", MARKS[mark])
        if lines and len(lines[-1]) + 2 + len(entry) <= width:
            lines[-1] += Text("  ") + entry
        else:
            lines.append(entry)
    return lines


def _lane_names(charts: Sequence[Lanes], short: _ScreenNames, width: int) -> dict[str, str]:
    """Return what to show for the name of each lane: a node, perhaps after a partition or volume."""
    split = {
        name: [for_terminal(each, PATH_LIMIT) for each in name.rpartition(" ")[::2]]
        for chart in charts
        for name in chart.lanes
    }
    if any(width_of(" ".join(each).strip()) > width for each in split.values()):
        widest = max(width_of(part) for part, _ in split.values())
        nodes = short.within("node", max(width - 1 - widest, width // 2))
        parts = short.within("device", width - 1 - max(width_of(nodes[node]) for _, node in split.values()))
        split = {name: [parts[part], nodes[node]] for name, (part, node) in split.items()}
    return {name: " ".join(filter(None, each)) for name, each in split.items()}


def _squeezed(lane: str, space: int) -> str:
    """Fit a lane into so many cells. Each shows the gravest mark of its steps."""
    return "".join(max(lane[at * STEPS // space : (at + 1) * STEPS // space], key=_ORDER.index) for at in range(space))


def _lanes(lanes: Lanes, names: Mapping[str, str], indent: int, space: int) -> Iterator[Text]:
    """Draw each lane after its name."""
    for name, lane in lanes.lanes.items():
        runs = [(found[0], _MARKS.get(found[1], "")) for found in re.finditer(r"(.)\1*", _squeezed(lane, space))]
        yield Text.assemble(fitted(names[name], indent), " |", *runs, "|")


def _axis(lanes: Lanes, indent: int, space: int) -> Iterator[Text]:
    """Draw the times of both ends, and the ticks that fit. Those of a folded axis get lines of their own."""
    if len(lanes.since) + len(lanes.until) < space + 2:
        ends = [lanes.since + lanes.until.rjust(space + 2 - len(lanes.since))]
    else:
        ends = [lanes.since.ljust(space + 2), lanes.until.rjust(space + 2)]
    lines = [] if lanes.folded else ends
    for tick in sorted(lanes.ticks, key=lambda each: each.minor):
        at, label = 1 + min(int(tick.at * space), space - 1), f"^{tick.label}"
        if at + len(label) > space + 2:
            at, label = at - len(tick.label), f"{tick.label}^"
        if at < 0:  # the label fits on neither side, and its pointer must not move
            continue
        free = [n for n, line in enumerate(lines) if not line[max(0, at - 1) : at + len(label) + 1].strip()]
        if not free and lanes.folded and not tick.minor:
            free = [len(lines)]
            lines.append(" " * (space + 2))
        for n in free[:1]:
            lines[n] = lines[n][:at] + label + lines[n][at + len(label) :]
    yield from (cell(" " * (indent + 1) + line.rstrip(), "dim") for line in lines + ends * lanes.folded)
