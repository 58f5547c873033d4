# SPDX-License-Identifier: GPL-2.0-or-later
"""Verify the hash chain of a log, and name the first place where it does not hold.

What the chain cannot show: that lines were cut off at the end, or that a whole file was rewritten. For
these there are the journal's copies of the hashes, and the next file of a rotation, which begins with the
hash of this one's end.

Every line has to be hashed and parsed, since a damaged one shows only so. Of what it holds, little is examined.
"""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from enforcer.audit.chain import digest
from enforcer.audit.read.sequences import DuplicateFilter
from enforcer.audit.read.time_bound import TimeBound
from enforcer.audit.record import GAP
from enforcer.util.json_fields import number as whole
from enforcer.util.json_fields import text as shown

_CHANGED = "the line does not follow from the one before: one of them was changed, or one removed"


@dataclass(frozen=True, slots=True)
class ChainBreak:
    """The first line that does not follow from the ones before it."""

    line: int
    what: str


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of verifying a log's hash chain."""

    lines: int
    gaps: int  # gap records: losses that the log itself admits
    lost: int  # records that they count
    first_prev: str  # what the first line is chained to; empty if the chain begins here
    last_digest: str  # what the next line will be chained to
    first_break: ChainBreak | None

    @property
    def ok(self) -> bool:
        """True if the chain holds from the first line to the last."""
        return self.first_break is None


def verify(lines: Iterable[bytes], prev: str | None = None) -> Verification:
    """Verify lines as a binary file yields them.

    ``prev`` is the ``last_digest`` of the file before, if any.

    If the first line ends as on Windows, the file is a copy from there, and the other lines may end so too.
    """
    return ChainVerifier(several=False, prev=prev).verify(lines)


class ChainVerifier:
    """Checks the files of a log, oldest first. A file may repeat lines of earlier ones, as a copy does.

    With ``several``, the lines of each node are a chain of their own.
    """

    def __init__(self, *, several: bool, prev: str | None = None) -> None:
        self._several, self._duplicates = several, DuplicateFilter()
        self.ends: dict[str, str] = {} if prev is None else {"": prev}  # by node: the digest of its newest line
        self._firsts = set[str]()  # where a copy may begin in the middle of a file
        self._newest: dict[str, Mapping[str, object]] = {}  # by each name that a chain has or had

    def verify(self, lines: Iterable[bytes]) -> Verification:
        """Check one file."""
        if not self.ends:  # the caller could not read the file before
            self._newest.clear()
        number = gaps = lost = 0
        first_prev, node = "", ""
        last = self.ends.get("", "")  # digest of the line before
        good: dict[str, str] = {}  # by node: digest of its last record in this file
        damaged = 0  # number of the first of the damaged lines just before, 0 if there is none
        breaks: list[ChainBreak] = []
        alone: dict[str, int] = {}  # the only line of a node, in the middle of a chain that is not here
        torn, ending = False, b"\n"
        for number, text in enumerate(lines, 1):
            torn = not text.endswith(b"\n")
            if number == 1:
                text = text.removeprefix(BOM_UTF8)
                ending = b"\r\n" if text.endswith(b"\r\n") else ending
            line = text.removesuffix(ending).removesuffix(b"\n")
            record, here = _parse_object(line), digest(line)
            if record is None:
                damaged, last = damaged or number, here
                continue
            prev, before = shown(record, "prev"), node
            first_prev = prev if number == 1 else first_prev
            node = (shown(record, "node") or node) if self._several else ""
            link = shown(record, "after") if damaged else prev
            if node != before and (link == good.get(before) or (node not in self.ends and link in self.ends.values())):
                self._rename(link, node, good)
            new = self._duplicates.is_new(shown(record, "node"), whole(record, "seq"), line)
            if new and record.get("kind") == GAP:
                gaps, lost = gaps + 1, lost + whole(record, "lost")
            alone.pop(node, None)
            if new and good and prev and node not in self.ends:
                alone[node] = number
            end = good.get(node, self.ends.get(node) if new else None)
            if not new and self._several and here in self._firsts and here != end:
                end = None
            if not breaks and (new or end is not None):
                found = _check(record, number, last if damaged else end, damaged, end or "")
                forked = new and end is not None and end != self.ends.get(node)
                breaks += [found] if found else [ChainBreak(number, "a copy of the log has another line here")] * forked
            if new and end is None and not breaks and self._continues_a_chain(node, record):
                breaks.append(ChainBreak(number, _CHANGED))
            if node not in good:
                self._firsts.add(here)
            if new:
                self.ends[node], self._newest[node] = here, record
            last = good[node] = here
            damaged = 0
        breaks += [
            ChainBreak(at, "the line is the only one of its node, and follows from none") for at in alone.values()
        ]
        if not breaks and (damaged or torn):
            breaks.append(ChainBreak(damaged or number, "the last line is damaged and no record after it says so"))
        if damaged:
            self.ends[node] = last
        return Verification(number, gaps, lost, first_prev, last, min(breaks, key=lambda x: x.line, default=None))

    def _continues_a_chain(self, node: str, record: Mapping[str, object]) -> bool:
        """Return True if a record that seems to start another node's log belongs to a known one.

        A changed name looks like a rename, and the line after it like the first of a merged log.
        """
        if not record.get("prev") and whole(record, "seq") <= 1:
            return False
        return node in self._newest or any(_is_same_log(each, record) for each in self._newest.values())

    def _rename(self, prev: str, node: str, good: dict[str, str]) -> None:
        """Continue the chain that ends with ``prev`` under the node's new name."""
        for ends in (self.ends, good):
            for old in [name for name, end in ends.items() if end == prev]:
                ends[node] = ends.pop(old)


def _is_same_log(earlier: Mapping[str, object], later: Mapping[str, object]) -> bool:
    """Return True if two of three signs show that the records are of one log.

    One may have been changed too, or may fit by chance.
    """
    before = TimeBound.from_record(later)
    signs = (
        shown(later, "boot_id") == shown(earlier, "boot_id") != "",
        whole(later, "seq") > whole(earlier, "seq"),
        before is not None and before.latest == earlier.get("time"),
    )
    return sum(signs) >= 2


def _parse_object(line: bytes) -> Mapping[str, object] | None:
    """Parse a line like ``AuditRecord.parse``, without checking each value."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _check(record: Mapping[str, object], number: int, last: str | None, damaged: int, good: str) -> ChainBreak | None:
    gap = record.get("kind") == GAP
    if damaged and not (gap and record.get("after") == good):
        return ChainBreak(damaged, "the line is damaged, and the record after it does not account for it")
    if last is not None and shown(record, "prev") != last and not (gap and record.get("follows") == last):
        return ChainBreak(number, _CHANGED)
    return None
