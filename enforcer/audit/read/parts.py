# SPDX-License-Identifier: GPL-2.0-or-later
"""The records in one part of a log: from a place in a file to its end, in either direction.

A log may be damaged anywhere, so a line that is no record is passed over. But a file in which nothing is a record is
another file, and silence about it would read as "nothing was refused".
"""

from __future__ import annotations

import os
from codecs import BOM_UTF8
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import BinaryIO, ClassVar

from enforcer.audit.log_file import MOST_LINE, Damaged, cannot_read, is_plain, lines, next_line, opened
from enforcer.audit.read.backwards import lines_backwards
from enforcer.audit.read.plain_lines import plain_record
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Wanted
from enforcer.model.places import AUDIT_LOG
from enforcer.util.errors import EnforcerError

_BLOCK = 100_000  # bytes
_FEW_LINES = 200  # are parsed in less time than it takes to load msgspec
_BEGINS = b'{"schema":'  # so does every line that the writer makes, torn ones too


@dataclass(frozen=True, slots=True)
class Part:
    """One file of a log from a place on. ``lines_parsed`` counts for all of them: what a command costs shows there."""

    path: Path
    place: int = 0
    named: bool = True  # as a log, by the user; what merely lies beside it under such a name may be anything
    lines_parsed: ClassVar[int] = 0

    def records(self, wanted: Wanted) -> Iterator[Record]:
        """Those that are wanted, oldest first. Raises EnforcerError."""
        return (record for text in self.lines() if (record := record_in(text, wanted)) is not None)

    def lines(self) -> Iterator[bytes]:
        """Those that may be records, oldest first. Raises EnforcerError."""
        return _whole(own_lines(self.path) if self.named and not self.place else lines(self.path, self.place))

    def blocks(self) -> Iterator[bytes]:
        """The same lines, about a hundred in one piece. Raises EnforcerError."""
        if not is_plain(self.path):
            yield from _joined(own_lines(self.path) if self.named else lines(self.path))
            return
        self.check()
        with opened(self.path) as file:
            try:
                file.seek(self.place)
                yield from iter(lambda: next_line(file, file.read(_BLOCK)), b"")
            except OSError as error:
                raise cannot_read(self.path, error) from error

    def check(self) -> None:
        """Raise EnforcerError if a plain file was named as a log, and is none."""
        if self.named:
            must_be_a_log(self.path)

    def last(self, count: int, wanted: Wanted) -> list[Record]:
        """The last ``count`` of them, in the same order."""
        if not is_plain(self.path):
            return list(deque(self.records(wanted), count))
        with opened(self.path) as file:
            found = [record for _, record in self.backwards(file, count, wanted)][::-1]
        if self.named and not found:
            must_be_a_log(self.path)
        return found

    def backwards(self, file: BinaryIO, count: int, wanted: Wanted) -> Iterator[tuple[int, Record]]:
        """The last ``count`` of them, the last one first, with the places where their lines begin."""
        end = file.seek(0, os.SEEK_END)
        found = (
            (place, record)
            for place, text in lines_backwards(file, self.place, end, wanted.may_hold)
            if (record := record_in(text, wanted)) is not None
        )
        return islice(found, count)


def record_in(text: bytes, wanted: Wanted) -> Record | None:
    """The record in a line, if it is one and wanted."""
    if not wanted.may_hold(text):
        return None
    record = parsed(text)
    return record if record is not None and wanted.keeps(record) else None


def parsed(text: bytes) -> Record | None:
    """The record in a line; None if it is damaged or something else."""
    Part.lines_parsed += 1
    record = (Part.lines_parsed > _FEW_LINES and plain_record(text)) or Record.parse(text)
    return record if record is not None and record.logged else None


def own_lines(path: Path) -> Iterator[bytes]:
    """The lines of a file that was named as a log. Raises EnforcerError at its end if it is something else.

    An empty file is a log, and so is one with nothing but the beginning of its first record.
    """
    rest, number = lines(path), 0
    for number, text in enumerate(rest, 1):
        yield text
        if parsed(text) is not None or (number == 1 and _torn(text)):
            yield from rest
            return
    if number:
        more = f", nor is any of the {number - 1} lines after it" if number > 1 else ""
        raise EnforcerError(
            f"{path}:1: is not a record of enforcerd{more}: the file is not an audit log",
            hint=f"the log of this node is {AUDIT_LOG} unless log_dir is set, and what logrotate made of it beside it; "
            "another is given by --file",
        )


def must_be_a_log(path: Path) -> None:
    """Read up to the first record. Raises EnforcerError if there is none."""
    for text in own_lines(path):
        if parsed(text) is not None:
            return


def _torn(text: bytes) -> bool:
    """Whether it may be the beginning of a record, and not a whole one of something else."""
    if text.endswith(b"\n") or Record.parse(text) is not None:
        return False
    begun = text.removeprefix(BOM_UTF8)
    return begun[: len(_BEGINS)] == _BEGINS[: len(begun)]


def _whole(source: Iterable[bytes]) -> Iterator[bytes]:
    """The lines that came in one piece. Longer ones are damage."""
    piece = False
    for text in source:
        if len(text) >= MOST_LINE and not text.endswith(b"\n"):
            piece = True
        elif piece:
            piece = False
        else:
            yield text


def _joined(source: Iterable[bytes]) -> Iterator[bytes]:
    """Join lines into blocks. Those before a damaged place of a packed file come before its error."""
    block = bytearray()
    try:
        for text in source:
            block += text
            if len(block) >= _BLOCK:
                yield bytes(block)
                block.clear()
    except Damaged:
        yield bytes(block)
        raise
    yield bytes(block)
