# SPDX-License-Identifier: GPL-2.0-or-later
"""Detect duplicate records, and find the records that are missing from a sequence."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from enforcer.audit.read.view import AuditRecord

_PAGE: Final = 128


class DuplicateFilter:
    """Detects repeated lines, with eight bytes of memory for each.

    The sequence number alone would not do: a new log starts with 1 again.
    """

    def __init__(self) -> None:
        self._pages: dict[tuple[str, int], array[int]] = {}
        self._others = set[int]()  # lines whose number another line has

    def is_new(self, node: str, seq: int, line: bytes) -> bool:
        """Return True if this line is seen for the first time, and remember it."""
        mark, key, at = hash(line) or 1, (node, seq // _PAGE), seq % _PAGE
        page = self._pages.get(key) or self._pages.setdefault(key, array("q", bytes(8 * _PAGE)))
        if not page[at]:
            page[at] = mark
            return True
        if page[at] == mark or mark in self._others:
            return False
        self._others.add(mark)
        return True


@dataclass(slots=True)
class RecordRun:
    """Records of one node with consecutive numbers, by the first and the last line."""

    node: str
    file: str
    first_seq: int
    first_time: str
    first: bytes
    last_seq: int = 0
    last: bytes = b""


class RunTracker:
    """Groups records into runs of consecutive numbers. Nodes and files may come in any order."""

    def __init__(self) -> None:
        self.all: list[RecordRun] = []
        self._ends: dict[tuple[str, int], RecordRun] = {}

    def add(self, node: str, seq: int, time: str, line: bytes, file: str) -> None:
        """Add one new record."""
        run = self._ends.pop((node, seq - 1), None)
        if run is None:
            self.all.append(run := RecordRun(node, file, seq, time, line))
        run.last_seq, run.last = seq, line
        self._ends[node, seq] = run

    def continues_run(self, node: str, seq: int) -> bool:
        """Return True if the record before this one is the end of a run of its node."""
        return (node, seq - 1) in self._ends

    def breaks(self) -> Iterator[tuple[RecordRun | None, RecordRun]]:
        """Yield the node's previous run and each run that lacks the record before it.

        The previous run is None where a log starts.
        """
        ends = {(run.node, run.last_seq) for run in self.all}
        digests = self._digests()  # a node may get another name
        lowest: dict[str, RecordRun] = {}
        for run in sorted(self.all, key=lambda run: -run.first_seq):
            lowest[run.node] = run
        latest: dict[str, RecordRun] = {}
        for run in sorted(self.all, key=lambda run: (run.first_time, run.first_seq)):
            if run.first_seq > 1 and (run.node, run.first_seq - 1) not in ends:
                first, low = AuditRecord.parse(run.first), lowest[run.node]
                # Else the clock was set back, and ``low`` is the older one.
                starts_new_log = low.first_seq == 1 or low is run
                if first is None or first.prev not in digests:
                    yield latest.get(run.node) or (None if starts_new_log else low), run
            latest[run.node] = run

    def _digests(self) -> set[str]:
        if len(self.all) < 2:  # no run follows itself, and hashlib is slow to load
            return set()
        from enforcer.audit.chain import digest

        return {digest(run.last) for run in self.all}
