# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of 0.2.0. The commands use ``audit/reading.py`` and ``audit/following.py`` instead."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from enforcer.audit.log_file import MOST_LINE, files, is_pipe, is_plain, lines, opened
from enforcer.audit.parts import must_be_a_log, own_lines, record_in
from enforcer.audit.reader import ALL, LOG, _end, _last, _replaced, last, parts_of
from enforcer.audit.view import Record
from enforcer.audit.wanted import Wanted
from enforcer.linux.presence import exists

__all__ = ["ALL", "LOG", "files", "find", "follow", "last", "lines", "own_lines", "parts_of", "read"]
_POLL_S = 0.25


def read(path: Path, *, rotated: bool = False, wanted: Wanted = ALL) -> Iterator[Record]:
    """The records of a log, oldest first; damaged lines are left out (``verify`` counts them). Raises EnforcerError."""
    for part in parts_of(path, rotated, wanted):
        yield from part.records(wanted)


def find(path: Path, event: str) -> Record | None:
    """The newest record of an event id, looked for in the log and then in its rotated files."""
    found = last(path, 1, rotated=True, wanted=ALL.by_event(event))
    return found[0] if found else None


def follow(
    path: Path,
    *,
    poll_s: float = _POLL_S,
    from_start: bool = False,
    past: int | None = None,
    wanted: Wanted = ALL,
) -> Iterator[Record | None]:
    """New records as they are written, for ever; None whenever there is nothing new, so a caller can stop.

    The latest ``past`` ones come first; if that is None, all since the time that is wanted, if there is one. A pipe is
    new as a whole, and it ends.
    """
    while not exists(path):
        from_start = True  # all that a log holds is new if it was not there
        yield None
        time.sleep(poll_s)
    if is_pipe(path):
        for piped in read(path, wanted=wanted):
            yield from (piped, None)
        return
    file = opened(path)
    try:
        if not from_start:
            yield from _go_to(file, path, past, wanted)
        rest, replaced = b"", False
        while True:
            if text := file.readline(MOST_LINE):
                too_long = len(rest) > MOST_LINE  # then its end is not kept, only whether there is one
                rest = rest[:-1] + text[-1:] if too_long else rest + text
                ended = not too_long and rest.endswith((b"\n", b"}"))
                record = record_in(rest, wanted) if ended else None
                if record is not None:
                    yield record
                if record is not None or rest.endswith(b"\n"):
                    rest = b""
            elif replaced:
                file.close()
                file, rest, replaced = opened(path), b"", False
            elif _replaced(path, file.fileno(), file.tell()):
                replaced = True  # something may have been written to the old file since it was read
            else:
                yield None
                time.sleep(poll_s)
    finally:
        file.close()


def _go_to(file: BinaryIO, path: Path, past: int | None, wanted: Wanted) -> Iterator[Record]:
    """Go to the first record that is to be shown. What comes before it in other files is given here."""
    if past is None and wanted.since is None:
        file.seek(_end(file))
        return
    *older, part = parts_of(path, wanted.since is not None, wanted)
    if not is_plain(path):  # nobody writes to it
        yield from _last([*older, part], past, wanted) if past is not None else read(path, rotated=True, wanted=wanted)
        file.seek(0, os.SEEK_END)
        return
    if past is None:
        must_be_a_log(path)
        for other in older:
            yield from other.records(wanted)
        file.seek(part.place)
        return
    places = [place for place, _ in part.backwards(file, past, wanted)]
    if not places:
        must_be_a_log(path)
    yield from _last(older, past - len(places), wanted)
    file.seek(places[-1] if places else _end(file))
