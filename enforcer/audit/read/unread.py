# SPDX-License-Identifier: GPL-2.0-or-later
"""What could not be read. An answer such as "yes" or "none" holds only if there is nothing of it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from enforcer.audit.read.view import parse_time
from enforcer.util.errors import EnforcerError, Exit

SAID: Final = "Not read: "
#: With this in its environment, ``enforcer audit`` ends its standard error with what it has not read, as JSON.
FOR_A_PEER: Final = "ENFORCER_UNREAD_AS_JSON"


@dataclass(frozen=True, slots=True)
class Unread:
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
    def of(cls, file: object, error: EnforcerError, before: str = "") -> Unread:
        """A file that could not be read to its end."""
        what = f"{error}; {error.hint}" if error.hint else str(error)
        return cls("file", str(file), what, before=before, code=error.exit_code)

    def told(self) -> dict[str, str]:
        """The object in ``--json``."""
        return {"kind": self.kind, "file": self.file, "what": self.what}


def meets(after: str, before: str, since: datetime | None, until: datetime | None) -> bool:
    """Whether a time between ``after`` and ``before`` may be one that was asked about."""
    begin, end = parse_time(after), parse_time(before)
    if begin and end and end < begin:  # a clock was set back
        begin, end = end, begin
    return not (since and end and end < since) and not (until and begin and begin > until)


def status(unread: Iterable[Unread], *, found: bool) -> Exit:
    """The exit status of an answer. ``found``: it rests on records that are there, not on their absence."""
    return max((each.code or (Exit.OK if found else Exit.FAILURE) for each in unread), default=Exit.OK)
