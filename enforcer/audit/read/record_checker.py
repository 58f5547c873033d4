# SPDX-License-Identifier: GPL-2.0-or-later
"""Pass each record of any number of files once, and track damaged lines and missing records."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from enforcer.audit.log_file import line_number_at
from enforcer.audit.read.decoding import lazy_decoder
from enforcer.audit.read.sequences import DuplicateFilter, RunTracker
from enforcer.audit.read.time_bound import TimeBound
from enforcer.audit.read.unread import UnreadRange, overlaps_period
from enforcer.audit.read.view import SCHEMA, AuditRecord
from enforcer.util.plural import counted

Decode = Callable[[bytes], list[Any]]


@dataclass(slots=True)
class RecordHead:
    """The keys of a record that are needed to find duplicates and gaps."""

    schema: int = 0
    seq: int = 0
    boot_id: str = ""
    time: str = ""
    node: str = ""
    lost: int = 0
    prev: str | None = None


@dataclass(slots=True)
class UnreadableLines:
    """Consecutive lines that cannot be read. The first is ``line`` lines after the byte ``offset``."""

    kind: str
    file: Path
    offset: int
    line: int
    after: str
    before: str = ""
    count: int = 1


class RecordChecker:
    """Drops duplicate records and tracks problems, in blocks of lines that come in any order.

    ``decode`` makes objects with at least the keys of ``RecordHead``.
    """

    def __init__(self, decode: Decode | None = None) -> None:
        self._decode = decode or lazy_decoder(RecordHead)
        self._duplicates, self._runs = DuplicateFilter(), RunTracker()
        self.unreadable: list[UnreadableLines] = []
        self.file_problems: list[UnreadRange] = []
        self.lost: list[tuple[int, UnreadRange]] = []
        self.records = 0  # copies too
        self.next_line = 0  # ``line`` for the block that follows the latest one
        self._file, self._time = Path(), ""  # of the latest record

    def new_records(self, block: bytes, file: Path, offset: int = 0, line: int = 0) -> list[tuple[bytes, Any]]:
        """Return the new records of a block, each as its line and decoded.

        The block starts ``line`` lines after the byte ``offset``.
        """
        texts = block.removesuffix(b"\n").split(b"\n")
        found = self._decode(block)
        if len(found) != len(texts):  # an empty line, or two records in one
            found = [one[0] if len(one) == 1 else None for one in map(self._decode, texts)]
        name, is_new, take, kept = str(file), self._duplicates.is_new, self._runs.add, []
        spot = (
            self.unreadable[-1] if self.unreadable and self._file is file and not self.unreadable[-1].before else None
        )
        spot = spot if spot and spot.file is file and spot.offset <= offset else None
        time = self._time if self._file is file and not offset else ""
        # It may end the file before.
        if self.unreadable and not (end := self.unreadable[-1]).before and (first := found[0]):
            continues = any(self._runs.continues_run(first.node, first.seq - lacks) for lacks in (0, end.count))
            spot = end if continues else spot
        for at, (raw, head) in enumerate(zip(texts, found, strict=True), line):
            text = raw.removesuffix(b"\r").removeprefix(BOM_UTF8)
            if head and head.seq > 0 and 0 < head.schema <= SCHEMA and head.prev is not None:
                self.records += 1
                if spot:
                    spot.before, spot = head.time, None
                if is_new(head.node, head.seq, text):
                    take(head.node, head.seq, head.time, text, name)
                    kept.append((text, head))
                    if head.lost > 0:
                        lost = counted(head.lost, "record")
                        what = f"{name}: enforcerd on {head.node} lost {lost} before {head.time}"
                        self.lost.append((head.lost, UnreadRange("lost", name, what, before=head.time)))
                time = head.time
            elif text.strip() and is_new("", 0, time.encode("utf-8", "replace") + text):  # crashes may tear alike
                kind = "schema" if head and head.schema > SCHEMA else "damaged"
                if spot and spot.kind == kind:
                    spot.count += 1
                else:
                    self.unreadable.append(spot := UnreadableLines(kind, file, offset, at, time))
        self._file, self._time = file, time
        self.next_line = line + len(texts) - (not block.endswith(b"\n"))
        return kept

    @property
    def changes(self) -> int:
        """A counter that grows whenever the result of ``unread`` may have changed."""
        return len(self.unreadable) + len(self.file_problems) + len(self.lost) + len(self._runs.all)

    def unread(self, since: datetime | None = None, until: datetime | None = None) -> list[UnreadRange]:
        """List all problems that may hide a record between two times."""
        by_file: dict[tuple[Path, str], list[UnreadableLines]] = {}
        for spot in self.unreadable:
            if overlaps_period(spot.after, spot.before, since, until):
                by_file.setdefault((spot.file, spot.kind), []).append(spot)
        rest = (*self.file_problems, *(each for _, each in self.lost), *self._missing())
        return [
            *map(_summarize_unreadable, by_file.values()),
            *(x for x in rest if overlaps_period(x.after, x.before, since, until)),
        ]

    def nodes(self) -> set[str]:
        """Return the nodes of all records that were read so far."""
        return {run.node for run in self._runs.all}

    def first_seqs(self) -> dict[str, int]:
        """Return the first record number of each node whose older records are in no file that was read."""
        return {run.node: run.first_seq for before, run in self._runs.breaks() if before is None}

    def _missing(self) -> Iterator[UnreadRange]:
        for before, run in self._runs.breaks():
            if before and (first := AuditRecord.parse(run.first)) and (last := AuditRecord.parse(before.last)):
                if "follows" in first.raw:  # the daemon has dropped them, and this record counts them
                    continue
                low, high = last.seq + 1, first.seq - 1
                which = f"record {low}" if low == high else f"records {low} to {high}"
                what = f"{run.file}: the log of {run.node} lacks {which if low <= high else 'records'}"
                end = bound.latest if (bound := TimeBound.from_record(first.raw)) and bound.latest else first.time
                yield UnreadRange("sequence", run.file, f"{what} before {first.time}", last.time, end)


def _summarize_unreadable(spots: list[UnreadableLines]) -> UnreadRange:
    first = min(spots, key=lambda spot: (spot.offset, spot.line))
    count = sum(spot.count for spot in spots)
    what = "is damaged" if first.kind == "damaged" else "has a newer schema; upgrade mount-enforcer to read it"
    more = f" ({count:,} such lines)" if count > 1 else ""
    where = f"{first.file}:{line_number_at(first.file, first.offset) + first.line}"
    return UnreadRange(first.kind, str(first.file), f"{where}: the line {what}{more}")
