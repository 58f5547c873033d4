# SPDX-License-Identifier: GPL-2.0-or-later
"""The hash chain of the log: every line names the SHA-256 of the line before it.

Whoever changes, removes or inserts a line breaks the chain at that place, and must rewrite everything after
it. The chain goes on over restarts and over rotated files, and so the end of an existing log has to be read
when it is opened. A crash or a full disk may leave a torn last line: it stays where it is, the next record
(a ``gap``) is chained to its very bytes, and names the hash of the last good line, so that nothing can be
changed under cover of the damage.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.audit.log_file import lines, pinned_files
from enforcer.audit.read.time_bound import UNKNOWN, TimeBound
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.rotation import is_rotated

_STEP = 64 * 1024
_MAX_TAIL_BYTES = 1024 * 1024  # no record is longer; a longer last line is damage


def digest(line: bytes) -> str:
    """Return the hash of a line without its newline, which the next line has in ``prev``."""
    return hashlib.sha256(line).hexdigest()


@dataclass(frozen=True, slots=True)
class Tail:
    """The end of a log, to which the next record is chained."""

    prev: str = ""  # digest of the last line, empty in a new log
    seq: int = 0  # of the last good record
    damaged: bool = False  # the last line is no record
    torn: bool = False  # the last line lacks its newline
    after: str = ""  # digest of the last good line, if the last one is damaged
    before: TimeBound = UNKNOWN  # what the next line says of everything before it


def read_tail(fd: int) -> Tail:
    """Read the end of the log that is open as ``fd``. Raises OSError."""
    return _parse_tail(_last_bytes(fd))


def rotated_tail(log: Path) -> Tail:
    """Read the end of the newest non-empty rotated file. If that fails, a new chain starts."""
    with contextlib.suppress(Exception):  # no old file may keep the daemon from writing
        for file in reversed(pinned_files(log)):
            if is_rotated(log, file) and (text := b"".join(deque(lines(file), 4))):
                return replace(_parse_tail(text), torn=False)
    return Tail()


def _parse_tail(text: bytes) -> Tail:
    if not text:
        return Tail()
    torn = not text.endswith(b"\n")
    texts = text.split(b"\n") if torn else text[:-1].split(b"\n")
    last = AuditRecord.parse(texts[-1])
    if last is not None:
        return Tail(digest(texts[-1]), last.seq, torn=torn, before=_bound_after(last, len(texts[-1]) + (not torn)))
    size = len(texts[-1]) + (not torn)  # from the beginning of a line to the end of the file
    for line in reversed(texts[:-1]):
        size += len(line) + 1
        good = AuditRecord.parse(line)
        if good is not None:
            before = _bound_after(good, size)
            return Tail(digest(texts[-1]), good.seq, damaged=True, torn=torn, after=digest(line), before=before)
    return Tail(digest(texts[-1]), damaged=True, torn=torn)


def _bound_after(last: AuditRecord, size: int) -> TimeBound:
    """Return the time bound after the last record, which starts ``size`` bytes before the end."""
    known = TimeBound.from_record(last.raw)
    return known.plus_record(last.raw.get("time"), size) if known is not None else UNKNOWN


def first_record(fd: int) -> AuditRecord | None:
    """Return the first record of the log, or None if its first line is none. Raises OSError."""
    return AuditRecord.parse(os.pread(fd, _MAX_TAIL_BYTES, 0).partition(b"\n")[0])


def _last_bytes(fd: int) -> bytes:
    """Read enough of the file's end for two whole lines, if they fit within the size limit."""
    end = os.fstat(fd).st_size
    start = end
    text = b""
    while start > 0 and text.count(b"\n") < 4 and len(text) < _MAX_TAIL_BYTES:
        step = min(_STEP, start)
        start -= step
        text = os.pread(fd, step, start) + text
    if start > 0:
        text = text.partition(b"\n")[2] or text
    return text
