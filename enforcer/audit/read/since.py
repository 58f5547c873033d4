# SPDX-License-Identifier: GPL-2.0-or-later
"""Where to begin in a log, if only records since some time are wanted.

What stands before a line is left out only if the line promises (``before``) that nothing of it is wanted, and if the
promise fits the place of the line. Where none does, as in logs of older versions and in converted copies, everything
is read.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import BinaryIO, Final

from enforcer.audit.log_file import MOST_LINE, first_line, held_files, is_plain, opened
from enforcer.audit.read.before import UNKNOWN, Before
from enforcer.audit.read.view import Record, parse_time
from enforcer.audit.rotation import is_rotated

_NEAR: Final = 32 * 1024  # so much too much may be read
_TRIES: Final = 8  # lines at one place that may be damaged
_PROBE: Final = 4096  # holds a line or two


@dataclass(frozen=True, slots=True)
class Beginning:
    """Where to begin in one file, and what is known there of the files before it."""

    path: Path
    place: int
    before: Before  # of size 0 if nothing is known


def beginnings(path: Path, since: datetime) -> list[Beginning]:
    """The files that may hold something wanted, oldest first."""
    found: list[Beginning] = []
    known, node = UNKNOWN, ""
    for file in reversed(held_files(path)):
        line = first_line(file)
        first, own = _before(line), record.node if (record := Record.parse(line)) else ""
        if known.size and not line and is_rotated(path, file):  # it cannot be read, but is older than the promise
            continue
        if known.size and first is not None and own == node and _holds(file, known.size - first.size):
            known = first
            continue
        node = own
        place = place_in(file, first, since) if first is not None and is_plain(file) else 0
        known = first if first is not None and _is_past(first, since) else UNKNOWN
        found.append(Beginning(file, place, known))
    return found[::-1]


def place_in(path: Path, first: Before, since: datetime) -> int:
    """Halve the file until the place is near enough where nothing wanted can stand before."""
    with opened(path, _PROBE) as file:
        low, high = 0, file.seek(0, os.SEEK_END)
        while high - low > _NEAR:
            middle = (low + high) // 2
            found = next(_promises(file, middle, high), None)
            if found is None or found[1].size != first.size + found[0] or not _is_past(found[1], since):
                high = middle
            else:
                low = found[0]
    return low


def _promises(file: BinaryIO, place: int, end: int) -> Iterator[tuple[int, Before]]:
    """The lines after a place, up to another, that make a promise."""
    file.seek(place)
    place += len(file.readline(MOST_LINE))
    for _ in range(_TRIES):
        line = file.readline(MOST_LINE)
        if place >= end or not line:
            return
        before = _before(line)
        if before is not None:
            yield place, before
        place += len(line)


def _is_past(before: Before, since: datetime) -> bool:
    """Whether nothing of what a promise speaks of is wanted."""
    latest = parse_time(before.latest)
    return not before.latest or (latest is not None and latest < since)


def _before(line: bytes) -> Before | None:
    record = Record.parse(line)
    return Before.of(record.raw) if record is not None and record.logged else None


def _holds(path: Path, size: int) -> bool:
    """Whether a file holds so many bytes of log. Of the packers only gzip tells that (RFC 1952, ISIZE)."""
    with opened(path, _PROBE) as file:
        if is_plain(path):
            return file.seek(0, os.SEEK_END) == size
        if file.read(2) != b"\x1f\x8b":
            return size > 0
        file.seek(-4, os.SEEK_END)
        return int.from_bytes(file.read(4), "little") == size
