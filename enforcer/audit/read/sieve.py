# SPDX-License-Identifier: GPL-2.0-or-later
"""Passes each record of any number of files once, and keeps account of all that is no record or is missing."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from enforcer.audit.log_file import line_at
from enforcer.audit.read.before import Before
from enforcer.audit.read.decoding import late_decoder
from enforcer.audit.read.once import Once, Runs
from enforcer.audit.read.unread import Unread, meets
from enforcer.audit.read.view import SCHEMA, Record
from enforcer.util.plural import counted

Decode = Callable[[bytes], list[Any]]


@dataclass(slots=True)
class Head:
    """The keys of a record that the account needs."""

    schema: int = 0
    seq: int = 0
    boot_id: str = ""
    time: str = ""
    node: str = ""
    lost: int = 0
    prev: str | None = None


@dataclass(slots=True)
class Spot:
    """Lines in a row that cannot be read. The first is ``line`` lines behind the byte ``place``."""

    kind: str
    file: Path
    place: int
    line: int
    after: str
    before: str = ""
    count: int = 1


class Sieve:
    """Takes blocks of lines in any order. ``decode`` makes objects with at least the keys of ``Head``."""

    def __init__(self, decode: Decode | None = None) -> None:
        self._decode = decode or late_decoder(Head)
        self._once, self._runs = Once(), Runs()
        self.spots: list[Spot] = []
        self.others: list[Unread] = []
        self.lost: list[tuple[int, Unread]] = []
        self.records = 0  # copies too
        self.next_line = 0  # ``line`` for the block that follows the latest one
        self._file, self._time = Path(), ""  # of the latest record

    def sift(self, block: bytes, file: Path, place: int = 0, line: int = 0) -> list[tuple[bytes, Any]]:
        """The new records of a block that begins ``line`` lines behind the byte ``place``, as lines and decoded."""
        texts = block.removesuffix(b"\n").split(b"\n")
        found = self._decode(block)
        if len(found) != len(texts):  # an empty line, or two records in one
            found = [one[0] if len(one) == 1 else None for one in map(self._decode, texts)]
        name, is_new, take, kept = str(file), self._once.is_new, self._runs.take, []
        spot = self.spots[-1] if self.spots and self._file is file and not self.spots[-1].before else None
        spot = spot if spot and spot.file is file and spot.place <= place else None
        time = self._time if self._file is file and not place else ""
        if self.spots and not (end := self.spots[-1]).before and (first := found[0]):  # it may end the file before
            goes_on = any(self._runs.goes_on(first.node, first.seq - lacks) for lacks in (0, end.count))
            spot = end if goes_on else spot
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
                        self.lost.append((head.lost, Unread("lost", name, what, before=head.time)))
                time = head.time
            elif text.strip() and is_new("", 0, time.encode("utf-8", "replace") + text):  # crashes may tear alike
                kind = "schema" if head and head.schema > SCHEMA else "damaged"
                if spot and spot.kind == kind:
                    spot.count += 1
                else:
                    self.spots.append(spot := Spot(kind, file, place, at, time))
        self._file, self._time = file, time
        self.next_line = line + len(texts) - (not block.endswith(b"\n"))
        return kept

    @property
    def changes(self) -> int:
        """A number that grows whenever ``unread`` may have more to say."""
        return len(self.spots) + len(self.others) + len(self.lost) + len(self._runs.all)

    def unread(self, since: datetime | None = None, until: datetime | None = None) -> list[Unread]:
        """All that may hide a record between two times."""
        by_file: dict[tuple[Path, str], list[Spot]] = {}
        for spot in self.spots:
            if meets(spot.after, spot.before, since, until):
                by_file.setdefault((spot.file, spot.kind), []).append(spot)
        rest = (*self.others, *(each for _, each in self.lost), *self._missing())
        return [*map(_of_spots, by_file.values()), *(x for x in rest if meets(x.after, x.before, since, until))]

    def nodes(self) -> set[str]:
        """The nodes of all records that were read so far."""
        return {run.node for run in self._runs.all}

    def beginnings(self) -> dict[str, int]:
        """For each node whose older records are in no file that was read, the number of its first record."""
        return {run.node: run.first_seq for before, run in self._runs.breaks() if before is None}

    def _missing(self) -> Iterator[Unread]:
        for before, run in self._runs.breaks():
            if before and (first := Record.parse(run.first)) and (last := Record.parse(before.last)):
                if "follows" in first.raw:  # the daemon has dropped them, and this record counts them
                    continue
                low, high = last.seq + 1, first.seq - 1
                which = f"record {low}" if low == high else f"records {low} to {high}"
                what = f"{run.file}: the log of {run.node} lacks {which if low <= high else 'records'}"
                end = promise.latest if (promise := Before.of(first.raw)) and promise.latest else first.time
                yield Unread("sequence", run.file, f"{what} before {first.time}", last.time, end)


def _of_spots(spots: list[Spot]) -> Unread:
    first = min(spots, key=lambda spot: (spot.place, spot.line))
    count = sum(spot.count for spot in spots)
    what = "is damaged" if first.kind == "damaged" else "has a newer schema; upgrade mount-enforcer to read it"
    more = f" ({count:,} such lines)" if count > 1 else ""
    where = f"{first.file}:{line_at(first.file, first.place) + first.line}"
    return Unread(first.kind, str(first.file), f"{where}: the line {what}{more}")
