# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the records of one log file, from an offset to its end, in either direction.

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

from enforcer.audit.log_file import MAX_LINE_BYTES, DamagedLogFile, is_plain, lines, next_line, open_raw, read_error
from enforcer.audit.read.backwards import lines_backwards
from enforcer.audit.read.plain_lines import plain_record
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord
from enforcer.model.default_paths import AUDIT_LOG
from enforcer.util.errors import EnforcerError

_BLOCK = 100_000  # bytes
_FEW_LINES = 200  # are parsed in less time than it takes to load msgspec
_RECORD_PREFIX = b'{"schema":'  # so does every line that the writer makes, torn ones too


@dataclass(frozen=True, slots=True)
class LogPart:
    """One file of a log, from an offset on.

    ``lines_parsed`` counts for all instances, and shows what a command costs.
    """

    path: Path
    offset: int = 0
    is_main_file: bool = True  # as a log, by the user; what merely lies beside it under such a name may be anything
    lines_parsed: ClassVar[int] = 0

    def records(self, wanted: RecordFilter) -> Iterator[AuditRecord]:
        """Yield the wanted records, oldest first. Raises EnforcerError."""
        return (record for text in self.lines() if (record := matching_record(text, wanted)) is not None)

    def lines(self) -> Iterator[bytes]:
        """Yield the lines that may be records, oldest first. Raises EnforcerError."""
        return _skip_overlong(
            checked_lines(self.path) if self.is_main_file and not self.offset else lines(self.path, self.offset)
        )

    def blocks(self) -> Iterator[bytes]:
        """Yield the lines in blocks of about a hundred. Raises EnforcerError."""
        if not is_plain(self.path):
            yield from _join_into_blocks(checked_lines(self.path) if self.is_main_file else lines(self.path))
            return
        self.check()
        with open_raw(self.path) as file:
            try:
                file.seek(self.offset)
                yield from iter(lambda: next_line(file, file.read(_BLOCK)), b"")
            except OSError as error:
                raise read_error(self.path, error) from error

    def check(self) -> None:
        """Raise EnforcerError if a plain file was named as a log, and is none."""
        if self.is_main_file:
            check_is_log(self.path)

    def last(self, count: int, wanted: RecordFilter) -> list[AuditRecord]:
        """Return the last ``count`` wanted records, oldest first."""
        if not is_plain(self.path):
            return list(deque(self.records(wanted), count))
        with open_raw(self.path) as file:
            found = [record for _, record in self.backwards(file, count, wanted)][::-1]
        if self.is_main_file and not found:
            check_is_log(self.path)
        return found

    def backwards(self, file: BinaryIO, count: int, wanted: RecordFilter) -> Iterator[tuple[int, AuditRecord]]:
        """Yield the last ``count`` wanted records, last first, with the offsets of their lines."""
        end = file.seek(0, os.SEEK_END)
        found = (
            (offset, record)
            for offset, text in lines_backwards(file, self.offset, end, wanted.may_match)
            if (record := matching_record(text, wanted)) is not None
        )
        return islice(found, count)


def matching_record(text: bytes, wanted: RecordFilter) -> AuditRecord | None:
    """Return the record in a line, if it is one and is wanted."""
    if not wanted.may_match(text):
        return None
    record = parse_record(text)
    return record if record is not None and wanted.matches(record) else None


def parse_record(text: bytes) -> AuditRecord | None:
    """Return the record in a line; None if it is damaged or something else."""
    LogPart.lines_parsed += 1
    record = (LogPart.lines_parsed > _FEW_LINES and plain_record(text)) or AuditRecord.parse(text)
    return record if record is not None and record.is_log_entry else None


def checked_lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of a file that was named as a log. Raises EnforcerError at its end if it is none.

    An empty file is a log, and so is one with nothing but the beginning of its first record.
    """
    rest, number = lines(path), 0
    for number, text in enumerate(rest, 1):
        yield text
        if parse_record(text) is not None or (number == 1 and _is_torn_record(text)):
            yield from rest
            return
    if number:
        more = f", nor is any of the {number - 1} lines after it" if number > 1 else ""
        raise EnforcerError(
            f"{path}:1: is not a record of enforcerd{more}: the file is not an audit log",
            hint=f"the log of this node is {AUDIT_LOG} unless log_dir is set, and what logrotate made of it beside it; "
            "another is given by --file",
        )


def check_is_log(path: Path) -> None:
    """Read up to the first record. Raises EnforcerError if there is none."""
    for text in checked_lines(path):
        if parse_record(text) is not None:
            return


def _is_torn_record(text: bytes) -> bool:
    """Return True if a line may be the start of a record, and is not a whole JSON object."""
    if text.endswith(b"\n") or AuditRecord.parse(text) is not None:
        return False
    begun = text.removeprefix(BOM_UTF8)
    return begun[: len(_RECORD_PREFIX)] == _RECORD_PREFIX[: len(begun)]


def _skip_overlong(source: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines that were read in one piece. Longer ones are damage."""
    piece = False
    for text in source:
        if len(text) >= MAX_LINE_BYTES and not text.endswith(b"\n"):
            piece = True
        elif piece:
            piece = False
        else:
            yield text


def _join_into_blocks(source: Iterable[bytes]) -> Iterator[bytes]:
    """Join lines into blocks. Those before the damage in a compressed file precede its error."""
    block = bytearray()
    try:
        for text in source:
            block += text
            if len(block) >= _BLOCK:
                yield bytes(block)
                block.clear()
    except DamagedLogFile:
        yield bytes(block)
        raise
    yield bytes(block)
