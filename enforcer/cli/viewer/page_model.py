# SPDX-License-Identifier: GPL-2.0-or-later
"""The blocks of a view, independent of how they are drawn. Their renderers escape the texts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from enforcer.audit.read.view import parse_time
from enforcer.audit.sentence import to_local_time

Tone = Literal["", "title", "heading", "good", "bad", "warning", "quiet", "code"]


@dataclass(frozen=True, slots=True)
class Paragraph:
    """A paragraph of text.

    The tone ``code`` is for one line to be copied. With ``row``, it is the heading of that row of the ``IndexTable``.
    """

    text: str
    tone: Tone = ""
    row: int | None = None
    warned: bool = False  # it offers ``fence confirm``, and the block before is its warning
    nodes: Sequence[str] = ()  # those that it names, so that no other is shortened to look like one of them


@dataclass(frozen=True, slots=True)
class Grid:
    """A table. ``bars``: for each row a number that is drawn as a bar. ``prose``: its last column has sentences.

    ``would``: for each row, how much of its bar stands for would-be refusals.
    """

    header: Sequence[str]
    rows: Sequence[Sequence[str | int]]
    bars: Sequence[int] = ()
    prose: bool = False
    would: Sequence[int] = ()


@dataclass(frozen=True, slots=True)
class IndexTable:
    """A table whose first column leads to headings. The last one counts what is bad. Only a page has it."""

    header: Sequence[str]
    rows: Sequence[Sequence[str | int]]


class Tick(NamedTuple):
    """A round time on an axis. ``at`` runs from 0 to 1. A narrow screen shows no label of a ``minor`` one."""

    at: float
    label: str
    minor: bool = False


@dataclass(frozen=True, slots=True)
class Lanes:
    """A bar for each node, of ``history.timeline.MARKS``, and the times of its two ends."""

    lanes: Mapping[str, str]
    since: str
    until: str
    ticks: Sequence[Tick] = ()
    folded: bool = False  # time is left out, so the axis cannot be read without its major ticks


@dataclass(frozen=True, slots=True)
class Legend:
    """The legend for the marks that the lanes of a view show."""


Block = Paragraph | Grid | IndexTable | Lanes | Legend


def format_time(time: str, form: str = "%m-%d %H:%M:%S") -> str:
    """Format a record's time in the reader's time zone."""
    at = to_local_time(parse_time(time))
    return at.strftime(form) if at else time


def counted(number: int, thing: str, several: str = "") -> str:
    """Format a count, as in ``1 record`` or ``1,200 records``. ``several`` is an irregular plural."""
    return f"{number:,} {thing if number == 1 else several or thing + 's'}"
