# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the log directly from its files, which works also when the daemon is dead.

The latest records are searched from the end. Following survives rotation and truncation, and needs nothing but the
file.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from enforcer.audit.log_file import MAX_LINE_BYTES, open_raw, pinned_files
from enforcer.audit.read.backwards import lines_backwards
from enforcer.audit.read.parts import LogPart, parse_record
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.since import find_starts
from enforcer.audit.read.view import AuditRecord
from enforcer.linux.presence import exists
from enforcer.model.default_paths import AUDIT_LOG

LOG = Path(AUDIT_LOG)
ALL: Final = RecordFilter()


def last(path: Path, count: int, *, rotated: bool = False, wanted: RecordFilter = ALL) -> list[AuditRecord]:
    """Read the latest ``count`` records from the end of the log, and return them oldest first."""
    return _last(parts_to_read(path, rotated, wanted), count, wanted)


def new_lines(path: Path) -> Iterator[tuple[int, bytes] | None]:
    """Yield each line that is added from now on, with its offset; None while there is none.

    It never waits.
    """
    existed = exists(path)
    while True:
        while not exists(path):
            yield None
        with open_raw(path) as file:
            offset, replaced = _next_line_offset(file) if existed else 0, False
            existed = False
            while True:
                file.seek(offset)
                text = file.readline(MAX_LINE_BYTES)
                if text.endswith(b"\n") or len(text) == MAX_LINE_BYTES or (text and (replaced or parse_record(text))):
                    yield offset, text
                    offset += len(text)
                elif replaced:
                    break
                elif not (replaced := _is_replaced(path, file.fileno(), offset)):  # then the old file is read once more
                    yield None


def parts_to_read(path: Path, rotated: bool, wanted: RecordFilter) -> list[LogPart]:
    """List the parts of a log that have to be read, oldest first."""
    if not rotated:
        return [LogPart(path)]
    if wanted.since is not None:
        return [LogPart(begin.path, begin.offset, begin.path == path) for begin in find_starts(path, wanted.since)]
    return [LogPart(file, is_main_file=file == path) for file in pinned_files(path)]


def _last(parts: list[LogPart], count: int, wanted: RecordFilter) -> list[AuditRecord]:
    found: deque[AuditRecord] = deque()
    for part in reversed(parts):
        if part.is_main_file or len(found) < count:
            found.extendleft(reversed(part.last(max(0, count - len(found)), wanted)))
    return list(found)


def _next_line_offset(file: BinaryIO) -> int:
    """Return the offset of the next line. One that is being written counts as the next."""
    size = file.seek(0, os.SEEK_END)
    for offset, text in lines_backwards(file, 0, size, ALL.may_match):
        return offset if not text.endswith(b"\n") and parse_record(text) is None else size
    return size


def _is_replaced(path: Path, fd: int, position: int) -> bool:
    """Return True if the path now leads to another file, or the file was truncated."""
    try:
        named = path.stat()
    except OSError:
        return False  # between rename and create: wait
    open_file = os.fstat(fd)
    return (named.st_dev, named.st_ino) != (open_file.st_dev, open_file.st_ino) or named.st_size < position
