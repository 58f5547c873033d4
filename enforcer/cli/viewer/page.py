# SPDX-License-Identifier: GPL-2.0-or-later
"""What a view shows, apart from how it is drawn. Texts are not escaped: whoever draws them does that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from enforcer.audit.sentence import local
from enforcer.audit.view import parse_time

Tone = Literal["", "title", "heading", "good", "bad", "warning", "quiet", "code"]


@dataclass(frozen=True, slots=True)
class Words:
    """A paragraph. ``code`` is one line to be copied."""

    text: str
    tone: Tone = ""


@dataclass(frozen=True, slots=True)
class Grid:
    """A table. ``bars``: for each row a number that is drawn as a bar. ``prose``: its last column has sentences."""

    header: Sequence[str]
    rows: Sequence[Sequence[str | int]]
    bars: Sequence[int] = ()
    prose: bool = False


@dataclass(frozen=True, slots=True)
class Lanes:
    """A bar for each node, of ``history.timeline.MARKS``, and the times of its two ends."""

    lanes: Mapping[str, str]
    since: str
    until: str


@dataclass(frozen=True, slots=True)
class Legend:
    """What the marks of lanes mean."""


Block = Words | Grid | Lanes | Legend


def moment(time: str, form: str = "%m-%d %H:%M:%S") -> str:
    """A time of a record, in the reader's time zone."""
    at = local(parse_time(time))
    return at.strftime(form) if at else time


def counted(number: int, thing: str) -> str:
    """``1 record``, ``1,200 records``."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"
