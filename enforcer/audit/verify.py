# SPDX-License-Identifier: GPL-2.0-or-later
"""Verify the hash chain of a log, and name the first place where it does not hold.

What the chain cannot show: that lines were cut off at the end, or that a whole file was rewritten. For
these there are the journal's copies of the hashes, and the next file of a rotation, which begins with the
hash of this one's end.

Every line has to be hashed and parsed, since a damaged one shows only so. Of what it holds, little is looked at.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from enforcer.audit.chain import digest
from enforcer.audit.log_file import MARK
from enforcer.audit.loose import number as whole
from enforcer.audit.loose import text as shown
from enforcer.audit.record import GAP


@dataclass(frozen=True, slots=True)
class Break:
    """The first line that does not follow from the ones before it."""

    line: int
    what: str


@dataclass(frozen=True, slots=True)
class Verification:
    """What the chain says about a log."""

    lines: int
    gaps: int  # gap records: losses that the log itself admits
    lost: int  # records that they count
    first_prev: str  # what the first line is chained to; empty if the chain begins here
    last_digest: str  # what the next line will be chained to
    first_break: Break | None

    @property
    def ok(self) -> bool:
        """Whether the chain holds from the first line to the last."""
        return self.first_break is None


def verify(lines: Iterable[bytes], prev: str | None = None) -> Verification:
    """Check lines as a binary file yields them. ``prev``: the ``last_digest`` of the file before, if any.

    If the first line ends as on Windows, the file is a copy from there, and the other lines may end so too.
    """
    number = gaps = lost = 0
    first_prev = ""
    last = prev  # digest of the line before, None if unknown
    good = prev or ""  # digest of the last line that is a record
    damaged = 0  # number of the first of the damaged lines just before, 0 if there is none
    found: Break | None = None
    torn = False
    ending = b"\n"
    for number, text in enumerate(lines, 1):
        torn = not text.endswith(b"\n")
        if number == 1:
            text = text.removeprefix(MARK)
            ending = b"\r\n" if text.endswith(b"\r\n") else ending
        line = text.removesuffix(ending).removesuffix(b"\n")
        record = _parsed(line)
        here = digest(line)
        if record is None:
            damaged = damaged or number
            last = here
            continue
        if number == 1:
            first_prev = shown(record, "prev")
        if record.get("kind") == GAP:
            gaps += 1
            lost += whole(record, "lost")
        if found is None:
            found = _check(record, number, last, damaged, good)
        last = good = here
        damaged = 0
    if found is None and (damaged or torn):
        found = Break(damaged or number, "the last line is damaged and no record after it says so")
    return Verification(number, gaps, lost, first_prev, last or "", found)


def _parsed(line: bytes) -> Mapping[str, object] | None:
    """As ``Record.parse``, without looking at each value."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _check(record: Mapping[str, object], number: int, last: str | None, damaged: int, good: str) -> Break | None:
    gap = record.get("kind") == GAP
    if damaged and not (gap and record.get("after") == good):
        return Break(damaged, "the line is damaged, and the record after it does not account for it")
    if last is not None and shown(record, "prev") != last and not (gap and record.get("follows") == last):
        return Break(number, "the line does not follow from the one before: one of them was changed, or one removed")
    return None
