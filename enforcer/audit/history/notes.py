# SPDX-License-Identifier: GPL-2.0-or-later
"""The keys of notes that the views read in addition to those of a ``Line``."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.audit.attribution import with_user
from enforcer.audit.read.line import Line
from enforcer.audit.read.view import corrected_reason


@dataclass
class NotedLine(Line):
    """A ``Line`` with the keys of notes.

    It has no slots, so that a class can inherit from ``JudgedLine`` too.
    """

    user: str = ""
    command: str = ""
    event: str = ""
    adopted: bool | None = None
    pinned: bool | None = None
    last_record: str = ""


_EMPTY_KEYS = NotedLine()


def note_keys(line: Line) -> NotedLine:
    """Return a line's note keys. They are empty if it was decoded as a plain ``Line``."""
    return line if hasattr(line, "user") else _EMPTY_KEYS  # type: ignore[return-value]  # it has these keys


def reason_of(note: Line) -> str:
    """Return the sentence of a note, with its user."""
    return with_user(corrected_reason(note.reason), note_keys(note).user)
