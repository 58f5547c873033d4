# SPDX-License-Identifier: GPL-2.0-or-later
"""Render the blocks of views as one HTML page, without scripts or anything from the network.

The page is built as a tree. What comes from a log is only ever the text of an element, never a tag or an attribute.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement, tostring

from enforcer.audit.history.timeline import MARKS
from enforcer.cli.viewer.page_model import Block, Grid, IndexTable, Lanes, Legend, Paragraph, Tick
from enforcer.util.escape import PATH_LIMIT, for_terminal

_TAGS = {"heading": "h3", "code": "pre"}
_TITLE = "mount-enforcer audit log"
_SHORT = 14  # characters: a time, a count, most names of nodes
_OPEN_ROWS = 20  # of the index; the others are folded
_LETTER_STEPS = 8  # of a lane: the width of one letter on a phone
_LINES = ".:?*"  # marks of gaps, which are drawn as broken lines, because a bar is a lease

_FILTER_COLUMNS = {"node": "node", "holder": "node", "effect": "effect"}


class HtmlFilter:
    """Lets the reader of a page choose a node and an effect, with radio buttons and CSS alone.

    Values are numbered, because nothing from a log may become an attribute or a selector.
    """

    def __init__(self) -> None:
        self._numbers: dict[str, dict[str, int]] = {"node": {}, "effect": {}}

    def mark(self, element: Element, column: str, value: str) -> None:
        """Show an element only while this value is chosen, or none. Other columns are ignored."""
        if key := _FILTER_COLUMNS.get(column):
            numbers = self._numbers[key]
            element.set(f"data-{key}", str(numbers.setdefault(value, len(numbers))))

    def buttons(self) -> Iterator[Element]:
        """Yield the elements that must stand in the body, before all marked ones."""
        for key, numbers in self._numbers.items():
            if not numbers:
                continue
            yield _with_text(Element("span", {"class": "filter"}), key.capitalize())
            for value, number in (("all", "all"), *sorted(numbers.items())):
                chosen = {"checked": ""} if number == "all" else {}
                yield Element("input", chosen, type="radio", name=key, id=f"{key}-{number}")
                yield _with_text(Element("label", {"for": f"{key}-{number}"}), value)
            if key == "effect":
                yield _with_text(Element("span", {"class": "quiet"}), "applies to the records at the end")
            yield Element("br")

    def style(self) -> str:
        return "".join(
            f'#{key}-{number}:checked ~ * [data-{key}]:not([data-{key}="{number}"]) {{ display: none; }}\n'
            for key, numbers in self._numbers.items()
            for number in numbers.values()
        )


def _with_text(element: Element, text: str) -> Element:
    element.text = for_terminal(text)
    return element


def render_page(blocks: Sequence[Block]) -> str:
    """Return the whole HTML file."""
    root = Element("html", lang="en")
    head, body = SubElement(root, "head"), SubElement(root, "body")
    SubElement(head, "meta", charset="utf-8")
    SubElement(head, "meta", name="viewport", content="width=device-width, initial-scale=1")
    policy = {"http-equiv": "Content-Security-Policy", "content": "default-src 'none'; style-src 'unsafe-inline'"}
    SubElement(head, "meta", policy)
    style, filters = SubElement(head, "style"), HtmlFilter()
    _add(head, "title", _TITLE)
    _add(body, "h1", _TITLE)
    contents = _add(body, "nav")
    has_index = False
    for block in blocks:
        match block:
            case Paragraph(text, "title"):
                _add(body, "h2", text, "title").set("id", place := f"view-{len(contents)}")
                _add(contents, "a", text).set("href", f"#{place}")
            case Paragraph(text, "heading", int(row)) if has_index:
                heading = _add(body, "h3", text, "heading")
                heading.set("id", f"lun-{row}")
                _add(heading, "a", "index").set("href", "#luns")
            case IndexTable():
                has_index = True
                _index(SubElement(body, "section", id="luns"), block)
                _add(contents, "a", "Index of LUNs").set("href", "#luns")
            case Paragraph(text, tone):
                _add(body, _TAGS.get(tone, "p"), text, tone)
            case Grid():
                _grid(table := _add(body, "table", kind="bars" if block.bars else "prose" * block.prose), block)
                for line, cells in zip(table[1], () if block.bars else block.rows, strict=False):
                    for column, value in zip(block.header, cells, strict=True):
                        filters.mark(line, column, str(value))
            case Lanes():
                _lanes(_add(body, "figure"), block, filters)
            case Legend():
                legend = _add(body, "p", kind="legend")
                drawn = {x for each in blocks if isinstance(each, Lanes) for lane in each.lanes.values() for x in lane}
                for mark in (each for each in MARKS if each in drawn - {" "}):
                    _lane(_add(legend, "span"), mark, "18" if mark in _LINES else "12", ()).tail = MARKS[mark]
        body[-1].tail = "\n"
    body[2:2] = list(filters.buttons())
    style.text = Path(__file__).with_name("page.css").read_text() + filters.style()
    return f"<!DOCTYPE html>\n{tostring(root, 'unicode', method='html')}\n"


def _add(parent: Element, tag: str, text: str = "", kind: str = "") -> Element:
    made = SubElement(parent, tag, {"class": kind} if kind else {})
    made.text = for_terminal(text, PATH_LIMIT)
    return made


def _grid(table: Element, grid: Grid) -> None:
    header, body = _add(_add(table, "thead"), "tr"), _add(table, "tbody")
    for name in grid.header:
        _add(header, "th", name)
    for at, row in enumerate(grid.rows):
        line = _add(body, "tr")
        for text in (f"{x:,}" if isinstance(x, int) else x for x in row):
            _add(line, "td", text, "" if len(text) > _SHORT else "short" if " " in text else "word")
        if grid.bars:
            _bar(line[0], grid, at)


def _bar(cell: Element, grid: Grid, row: int) -> None:
    chart = SubElement(cell, "svg", width="100%", height="8")
    would = grid.would[row] if grid.would else 0
    left = 0.0
    for mark, number in (("x", grid.bars[row] - would), ("w", would)):
        if wide := number / max(grid.bars):
            SubElement(chart, "rect", _kind(mark), x=f"{left:.1%}", y="1", width=f"{wide:.1%}", height="6")
        left += wide


def _index(section: Element, index: IndexTable) -> None:
    """Add the index. Its rows link to headings by number, because no attribute may come from a log."""
    _grid(_add(section, "table"), Grid(index.header, index.rows[:_OPEN_ROWS]))
    if others := index.rows[_OPEN_ROWS:]:
        folded = _add(section, "details")
        _add(folded, "summary", f"{len(others):,} more")
        _grid(_add(folded, "table"), Grid(index.header, others))
    for number, (line, row) in enumerate(zip(section.iterfind(".//tbody/tr"), index.rows, strict=True)):
        line[0].text = ""
        line[0].set("class", "")
        _add(line[0], "a", str(row[0])).set("href", f"#lun-{number}")
        if row[-1]:
            line[-1].set("class", "alarm")


def _lanes(figure: Element, lanes: Lanes, filters: HtmlFilter) -> None:
    for name, lane in lanes.lanes.items():
        for element in (_add(figure, "span", name), _lane(figure, lane, "100%", lanes.ticks)):
            filters.mark(element, "node", name.rpartition(" ")[2])  # a partition's name may stand before it
    if lanes.ticks:
        axis = SubElement(figure, "svg", {"class": "ticks"}, width="100%", height="16")
        for tick in lanes.ticks:
            place = f"{tick.at:.2%}"
            SubElement(axis, "line", x1=place, x2=place, y1="-4", y2="3")
            SubElement(axis, "text", {"class": "minor"} if tick.minor else {}, x=place, y="15").text = tick.label
    ends = _add(figure, "div", kind="axis")
    for time in dict.fromkeys((lanes.since, lanes.until)):
        _add(ends, "span", time)


def _lane(parent: Element, lane: str, width: str, ticks: Sequence[Tick]) -> Element:
    """Draw one lane.

    Marks have their letter above them, for paper without colours. Where they crowd, the graver ones show.
    """
    chart = SubElement(parent, "svg", width=width, height="30")
    SubElement(chart, "rect", {"class": "track"}, y="14", width="100%", height="16")
    for tick in ticks:
        SubElement(chart, "line", x1=f"{tick.at:.2%}", x2=f"{tick.at:.2%}", y1="14", y2="34")
    runs = sorted(re.finditer(r"(\S)\1*", lane), key=lambda run: list(MARKS).index(run[1]))
    for run in runs:
        box = {"x": f"{run.start() / len(lane):.1%}", "y": "14", "width": f"{len(run[0]) / len(lane):.1%}"}
        if run[1] in _LINES:
            SubElement(chart, "rect", {"class": "held" if run[1] == ":" else "track", **box}, height="16")
            ends = {"x1": box["x"], "x2": f"{run.end() / len(lane):.1%}"}
            SubElement(chart, "line", _kind(run[1]) | ends, y1="22", y2="22")
            continue
        if run[1] == "!":  # red alone is dim to some readers
            SubElement(chart, "rect", {"class": "frame", **box}, height="16")
        SubElement(chart, "rect", _kind(run[1]) | box, height="16")
        if run[1] == "/":
            SubElement(chart, "text", x=f"{(run.start() + run.end()) / 2 / len(lane):.2%}", y="26").text = "//"
    lettered: list[float] = []
    for run in reversed(runs):
        middle = (run.start() + run.end()) / 2
        if run[1] not in "-=.:/" and all(abs(middle - other) >= _LETTER_STEPS for other in lettered):
            lettered.append(middle)
            SubElement(chart, "text", x=f"{middle / len(lane):.2%}", y="9").text = run[1]
    return chart


def _kind(mark: str) -> dict[str, str]:
    return {"class": re.sub(",? ", "-", MARKS[mark])}
