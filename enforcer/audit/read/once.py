# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells a record that was read before from a new one, and finds the records that are missing between them."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from enforcer.audit.read.view import Record

_PAGE: Final = 128


class Once:
    """Remembers each line in eight bytes. A number alone would not do: a new log begins with 1 again."""

    def __init__(self) -> None:
        self._pages: dict[tuple[str, int], array[int]] = {}
        self._others = set[int]()  # lines whose number another line has

    def is_new(self, node: str, seq: int, line: bytes) -> bool:
        """Whether this line comes for the first time."""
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
class Run:
    """Records of one node with consecutive numbers, by the first and the last line."""

    node: str
    file: str
    first_seq: int
    first_time: str
    first: bytes
    last_seq: int = 0
    last: bytes = b""


class Runs:
    """Takes records in any order of nodes and files."""

    def __init__(self) -> None:
        self.all: list[Run] = []
        self._ends: dict[tuple[str, int], Run] = {}

    def take(self, node: str, seq: int, time: str, line: bytes, file: str) -> None:
        """Note one new record."""
        run = self._ends.pop((node, seq - 1), None)
        if run is None:
            self.all.append(run := Run(node, file, seq, time, line))
        run.last_seq, run.last = seq, line
        self._ends[node, seq] = run

    def goes_on(self, node: str, seq: int) -> bool:
        """Whether the record before this one was the last that was read of its node."""
        return (node, seq - 1) in self._ends

    def breaks(self) -> Iterator[tuple[Run | None, Run]]:
        """Each run that lacks the record before it, with the node's run before that; None where a log begins."""
        ends = {(run.node, run.last_seq) for run in self.all}
        digests = self._digests()  # a node may get another name
        lowest: dict[str, Run] = {}
        for run in sorted(self.all, key=lambda run: -run.first_seq):
            lowest[run.node] = run
        latest: dict[str, Run] = {}
        for run in sorted(self.all, key=lambda run: (run.first_time, run.first_seq)):
            if run.first_seq > 1 and (run.node, run.first_seq - 1) not in ends:
                first, low = Record.parse(run.first), lowest[run.node]
                anew = low.first_seq == 1 or low is run  # else the clock was set back, and ``low`` is the older one
                if first is None or first.prev not in digests:
                    yield latest.get(run.node) or (None if anew else low), run
            latest[run.node] = run

    def _digests(self) -> set[str]:
        if len(self.all) < 2:  # no run follows itself, and hashlib is slow to load
            return set()
        from enforcer.audit.chain import digest

        return {digest(run.last) for run in self.all}
