# SPDX-License-Identifier: GPL-2.0-or-later
"""Find where to start reading a log, if only records since some time are wanted.

What precedes a line is skipped only if the line's time bound (``before``) shows that none of it is wanted, and if the
bound matches the line's offset. Where none does, as in logs of older versions and in converted copies, everything is
read.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import BinaryIO, Final

from enforcer.audit.log_file import MAX_LINE_BYTES, first_line, is_plain, open_raw, pinned_files
from enforcer.audit.read.time_bound import UNKNOWN, TimeBound
from enforcer.audit.read.view import AuditRecord, parse_time
from enforcer.audit.rotation import is_rotated

_PRECISION_BYTES: Final = 32 * 1024  # so much too much may be read
_TRIES: Final = 8  # lines at one place that may be damaged
_PROBE: Final = 4096  # holds a line or two


@dataclass(frozen=True, slots=True)
class ReadStart:
    """The offset at which to start in one file, and the time bound of the files before it."""

    path: Path
    offset: int
    before: TimeBound  # of size 0 if nothing is known


def find_starts(path: Path, since: datetime) -> list[ReadStart]:
    """List the files that may hold a wanted record, oldest first."""
    found: list[ReadStart] = []
    known, node = UNKNOWN, ""
    for file in reversed(pinned_files(path)):
        line = first_line(file)
        first, own = _bound_of(line), record.node if (record := AuditRecord.parse(line)) else ""
        if known.size and not line and is_rotated(path, file):  # it cannot be read, but is older than the promise
            continue
        if known.size and first is not None and own == node and _has_size(file, known.size - first.size):
            known = first
            continue
        node = own
        offset = bisect_file(file, first, since) if first is not None and is_plain(file) else 0
        known = first if first is not None and _is_past(first, since) else UNKNOWN
        found.append(ReadStart(file, offset, known))
    return found[::-1]


def bisect_file(path: Path, first: TimeBound, since: datetime) -> int:
    """Bisect the file for a late offset before which no wanted record can lie."""
    with open_raw(path, _PROBE) as file:
        low, high = 0, file.seek(0, os.SEEK_END)
        while high - low > _PRECISION_BYTES:
            middle = (low + high) // 2
            found = next(_bounds_after(file, middle, high), None)
            if found is None or found[1].size != first.size + found[0] or not _is_past(found[1], since):
                high = middle
            else:
                low = found[0]
    return low


def _bounds_after(file: BinaryIO, offset: int, end: int) -> Iterator[tuple[int, TimeBound]]:
    """Yield the offset and time bound of the lines between two offsets that have one."""
    file.seek(offset)
    offset += len(file.readline(MAX_LINE_BYTES))
    for _ in range(_TRIES):
        line = file.readline(MAX_LINE_BYTES)
        if offset >= end or not line:
            return
        before = _bound_of(line)
        if before is not None:
            yield offset, before
        offset += len(line)


def _is_past(before: TimeBound, since: datetime) -> bool:
    """Return True if all records that a time bound covers are older than ``since``."""
    latest = parse_time(before.latest)
    return not before.latest or (latest is not None and latest < since)


def _bound_of(line: bytes) -> TimeBound | None:
    record = AuditRecord.parse(line)
    return TimeBound.from_record(record.raw) if record is not None and record.is_log_entry else None


def _has_size(path: Path, size: int) -> bool:
    """Return True if a file holds so many bytes of log.

    Of the compressors only gzip records that (RFC 1952, ISIZE).
    """
    with open_raw(path, _PROBE) as file:
        if is_plain(path):
            return file.seek(0, os.SEEK_END) == size
        if file.read(2) != b"\x1f\x8b":
            return size > 0
        file.seek(-4, os.SEEK_END)
        return int.from_bytes(file.read(4), "little") == size
