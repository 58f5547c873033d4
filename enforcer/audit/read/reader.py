# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the log itself: it must tell what happened also when the daemon is dead.

The latest records are looked for from the end. Following survives rotation and truncation, and needs nothing but the
file.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from enforcer.audit.log_file import MOST_LINE, held_files, opened
from enforcer.audit.read.backwards import lines_backwards
from enforcer.audit.read.parts import Part, parsed
from enforcer.audit.read.since import beginnings
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Wanted
from enforcer.linux.presence import exists
from enforcer.model.places import AUDIT_LOG

LOG = Path(AUDIT_LOG)
ALL: Final = Wanted()


def last(path: Path, count: int, *, rotated: bool = False, wanted: Wanted = ALL) -> list[Record]:
    """Read the latest ``count`` records from the end of the log, and return them oldest first."""
    return _last(parts_of(path, rotated, wanted), count, wanted)


def new_lines(path: Path) -> Iterator[tuple[int, bytes] | None]:
    """Each line that is added from now on, with its place; None whenever there is none. It never waits."""
    there = exists(path)
    while True:
        while not exists(path):
            yield None
        with opened(path) as file:
            place, replaced = _end(file) if there else 0, False
            there = False
            while True:
                file.seek(place)
                text = file.readline(MOST_LINE)
                if text.endswith(b"\n") or len(text) == MOST_LINE or (text and (replaced or parsed(text))):
                    yield place, text
                    place += len(text)
                elif replaced:
                    break
                elif not (replaced := _replaced(path, file.fileno(), place)):  # then the old file is read once more
                    yield None


def parts_of(path: Path, rotated: bool, wanted: Wanted) -> list[Part]:
    """What has to be read, oldest first."""
    if not rotated:
        return [Part(path)]
    if wanted.since is not None:
        return [Part(begin.path, begin.place, begin.path == path) for begin in beginnings(path, wanted.since)]
    return [Part(file, named=file == path) for file in held_files(path)]


def _last(parts: list[Part], count: int, wanted: Wanted) -> list[Record]:
    found: deque[Record] = deque()
    for part in reversed(parts):
        if part.named or len(found) < count:
            found.extendleft(reversed(part.last(max(0, count - len(found)), wanted)))
    return list(found)


def _end(file: BinaryIO) -> int:
    """Where the next line begins: one that is being written is still to come."""
    size = file.seek(0, os.SEEK_END)
    for place, text in lines_backwards(file, 0, size, ALL.may_hold):
        return place if not text.endswith(b"\n") and parsed(text) is None else size
    return size


def _replaced(path: Path, fd: int, position: int) -> bool:
    """Whether the path now leads to another file, or to the same one made shorter."""
    try:
        there = path.stat()
    except OSError:
        return False  # between rename and create: wait
    here = os.fstat(fd)
    return (there.st_dev, there.st_ino) != (here.st_dev, here.st_ino) or there.st_size < position
