# SPDX-License-Identifier: GPL-2.0-or-later
"""Parts of a log that could not be read. An answer such as "none" holds only if there are none."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from enforcer.audit.read.view import parse_time
from enforcer.util.errors import EnforcerError, Exit

NOT_READ_PREFIX: Final = "Not read: "
#: With this in its environment, ``enforcer audit`` ends its standard error with what it has not read, as JSON.
AS_JSON_VARIABLE: Final = "ENFORCER_UNREAD_AS_JSON"


@dataclass(frozen=True, slots=True)
class UnreadRange:
    """Records that may be missing between two times; an empty time is an open end.

    ``kind`` is file, damaged, schema, sequence, lost or node. ``code`` is the exit status that it forces on any answer.
    """

    kind: str
    file: str
    what: str
    after: str = ""
    before: str = ""
    code: Exit = Exit.OK

    @classmethod
    def from_error(cls, file: object, error: EnforcerError, before: str = "") -> UnreadRange:
        """Describe a file that could not be read to its end."""
        what = f"{error}; {error.hint}" if error.hint else str(error)
        return cls("file", str(file), what, before=before, code=error.exit_code)

    def as_json(self) -> dict[str, str]:
        """Return the object for ``--json``."""
        return {"kind": self.kind, "file": self.file, "what": self.what}


def overlaps_period(after: str, before: str, since: datetime | None, until: datetime | None) -> bool:
    """Return True if the time between ``after`` and ``before`` may overlap the requested period."""
    begin, end = parse_time(after), parse_time(before)
    if begin and end and end < begin:  # a clock was set back
        begin, end = end, begin
    return not (since and end and end < since) and not (until and begin and begin > until)


def exit_status(unread: Iterable[UnreadRange], *, found: bool) -> Exit:
    """Return the exit status of an answer.

    ``found``: it rests on records that are there, not on their absence.
    """
    return max((each.code or (Exit.OK if found else Exit.FAILURE) for each in unread), default=Exit.OK)
