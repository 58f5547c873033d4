# SPDX-License-Identifier: GPL-2.0-or-later
"""Draws the blocks of views as one HTML page, without scripts and without anything from the network.

The page is built as a tree. What comes from a log is only ever the text of an element, never a tag or an attribute.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement, tostring

from enforcer.cli.viewer.page import Block, Grid, Lanes, Legend, Words
from enforcer.history.timeline import MARKS
from enforcer.model.escape import PATH_LIMIT, for_terminal

_TAGS = {"title": "h2", "heading": "h3", "code": "pre"}
_TITLE = "mount-enforcer audit log"
_SHORT = 14  # characters: a time, a count, most names of nodes


def page(blocks: Iterable[Block]) -> str:
    """The whole file."""
    root = Element("html", lang="en")
    head, body = SubElement(root, "head"), SubElement(root, "body")
    SubElement(head, "meta", charset="utf-8")
    SubElement(head, "meta", name="viewport", content="width=device-width, initial-scale=1")
    policy = {"http-equiv": "Content-Security-Policy", "content": "default-src 'none'; style-src 'unsafe-inline'"}
    SubElement(head, "meta", policy)
    SubElement(head, "style").text = Path(__file__).with_name("page.css").read_text()
    _add(head, "title", _TITLE)
    _add(body, "h1", _TITLE)
    for block in blocks:
        match block:
            case Words(text, tone):
                _add(body, _TAGS.get(tone, "p"), text, tone)
            case Grid():
                _grid(_add(body, "table", kind="bars" if block.bars else ""), block)
            case Lanes():
                _lanes(_add(body, "figure"), block)
            case Legend():
                legend = _add(body, "p", kind="legend")
                for mark, meaning in list(MARKS.items())[1:]:
                    _lane(_add(legend, "span"), mark, "12").tail = meaning
        body[-1].tail = "\n"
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
            chart = SubElement(line[0], "svg", width="100%", height="5")
            SubElement(chart, "rect", {"class": "bar"}, width=f"{grid.bars[at] / max(grid.bars):.1%}", height="5")


def _lanes(figure: Element, lanes: Lanes) -> None:
    for node, lane in lanes.lanes.items():
        _add(figure, "span", node)
        _lane(figure, lane, "100%")
    axis = _add(figure, "div", kind="axis")
    _add(axis, "span", lanes.since)
    _add(axis, "span", lanes.until)


def _lane(parent: Element, lane: str, width: str) -> Element:
    """Marks have their letter above them, for paper without colours."""
    chart = SubElement(parent, "svg", width=width, height="30")
    SubElement(chart, "rect", {"class": "track"}, y="14", width="100%", height="16")
    for run in re.finditer(r"(\S)\1*", lane):
        kind = {"class": MARKS[run[1]].replace(" ", "-")}
        left, wide = run.start() / len(lane), len(run[0]) / len(lane)
        SubElement(chart, "rect", kind, x=f"{left:.1%}", y="14", width=f"{wide:.1%}", height="16")
        if run[1] not in "-=":
            SubElement(chart, "text", kind, x=f"{left + wide / 2:.2%}", y="11").text = run[1]
    return chart
