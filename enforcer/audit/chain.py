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

from enforcer.audit.log_file import held_files, lines
from enforcer.audit.read.before import UNKNOWN, Before
from enforcer.audit.read.view import Record
from enforcer.audit.rotation import is_rotated

_STEP = 64 * 1024
_MOST = 1024 * 1024  # no record is longer; a longer last line is damage


def digest(line: bytes) -> str:
    """What the next line says in ``prev``. The newline is not part of it."""
    return hashlib.sha256(line).hexdigest()


@dataclass(frozen=True, slots=True)
class Tail:
    """Where a log ends: what to chain to."""

    prev: str = ""  # digest of the last line, empty in a new log
    seq: int = 0  # of the last good record
    damaged: bool = False  # the last line is no record
    torn: bool = False  # the last line lacks its newline
    after: str = ""  # digest of the last good line, if the last one is damaged
    before: Before = UNKNOWN  # what the next line says of everything before it


def read_tail(fd: int) -> Tail:
    """The end of the log behind ``fd``. Raises OSError."""
    return _tail_of(_last_bytes(fd))


def rotated_tail(log: Path) -> Tail:
    """The end of the newest rotated file that is not empty. If that cannot be read, a new chain begins."""
    with contextlib.suppress(Exception):  # no old file may keep the daemon from writing
        for file in reversed(held_files(log)):
            if is_rotated(log, file) and (text := b"".join(deque(lines(file), 4))):
                return replace(_tail_of(text), torn=False)
    return Tail()


def _tail_of(text: bytes) -> Tail:
    if not text:
        return Tail()
    torn = not text.endswith(b"\n")
    texts = text.split(b"\n") if torn else text[:-1].split(b"\n")
    last = Record.parse(texts[-1])
    if last is not None:
        return Tail(digest(texts[-1]), last.seq, torn=torn, before=_before(last, len(texts[-1]) + (not torn)))
    size = len(texts[-1]) + (not torn)  # from the beginning of a line to the end of the file
    for line in reversed(texts[:-1]):
        size += len(line) + 1
        good = Record.parse(line)
        if good is not None:
            before = _before(good, size)
            return Tail(digest(texts[-1]), good.seq, damaged=True, torn=torn, after=digest(line), before=before)
    return Tail(digest(texts[-1]), damaged=True, torn=torn)


def _before(last: Record, size: int) -> Before:
    """What is known after the last record, which begins ``size`` bytes before the end."""
    known = Before.of(last.raw)
    return known.and_record(last.raw.get("time"), size) if known is not None else UNKNOWN


def first_record(fd: int) -> Record | None:
    """What the log behind ``fd`` begins with; None if that is no record. Raises OSError."""
    return Record.parse(os.pread(fd, _MOST, 0).partition(b"\n")[0])


def _last_bytes(fd: int) -> bytes:
    """Enough of the end to hold at least two whole lines, if the file has them within the bound."""
    end = os.fstat(fd).st_size
    start = end
    text = b""
    while start > 0 and text.count(b"\n") < 4 and len(text) < _MOST:
        step = min(_STEP, start)
        start -= step
        text = os.pread(fd, step, start) + text
    if start > 0:
        text = text.partition(b"\n")[2] or text
    return text
