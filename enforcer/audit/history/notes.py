# SPDX-License-Identifier: GPL-2.0-or-later
"""The keys of notes that the views read beside those of a ``Line``."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.audit.read.line import Line
from enforcer.audit.read.view import corrected
from enforcer.audit.signed import signed


@dataclass
class NotedLine(Line):
    """It has no slots, so that a class can inherit from ``JudgedLine`` too."""

    user: str = ""
    command: str = ""
    event: str = ""
    adopted: bool | None = None
    pinned: bool | None = None
    last_record: str = ""


_WITHOUT = NotedLine()


def keys_of(line: Line) -> NotedLine:
    """Return those keys. They are empty if a program has decoded a plain ``Line``."""
    return line if hasattr(line, "user") else _WITHOUT  # type: ignore[return-value]  # it has these keys


def reason_of(note: Line) -> str:
    """Return the sentence of a note, with its user."""
    return signed(corrected(note.reason), keys_of(note).user)
