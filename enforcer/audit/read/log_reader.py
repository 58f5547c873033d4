# SPDX-License-Identifier: GPL-2.0-or-later
"""Read all files of a command's logs, each record once, and track what could not be read."""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import IO, Any, Final

from enforcer.audit.log_file import (
    DamagedLogFile,
    first_line,
    is_pipe,
    is_plain,
    open_raw,
    pin_path,
    pinned_files,
    read_error,
    settled_size,
)
from enforcer.audit.read.backwards import blocks_backwards
from enforcer.audit.read.parts import LogPart, matching_record, parse_record
from enforcer.audit.read.reader import ALL, parts_to_read
from enforcer.audit.read.record_checker import RecordChecker
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.time_bound import TimeBound
from enforcer.audit.read.unread import UnreadRange
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.rotation import is_rotated
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError

Batch = list[tuple[bytes, Any]]
TIME: Final = attrgetter("time")
_IN_MEMORY: Final = 4 << 20  # bytes for each node of a file with several


class LogReader(RecordChecker):
    """Reads logs with their rotated files.

    A log that cannot be opened, or is none, raises EnforcerError. Any other problem is listed by ``unread``.
    """

    def batches(self, log: Path, wanted: RecordFilter = ALL) -> Iterator[Batch]:
        """Yield the records of a log and its rotated files, oldest file first.

        Of ``wanted``, only ``since`` is applied.
        """
        first_at_start = first_line(log)
        for part in (parts := parts_to_read(log, True, wanted)):
            yield from self.read_part(part, log)
        # Copytruncate has emptied it meanwhile.
        if first_at_start and parts[-1].is_main_file and first_line(parts[-1].path) != first_at_start:
            for part in parts_to_read(log, True, wanted):
                yield from self.read_part(part, log)

    def read_part(self, part: LogPart, log: Path) -> Iterator[Batch]:
        """Yield the records of one file."""
        records, unreadable, line = self.records, len(self.unreadable), 0
        try:
            offset = part.offset
            for block in part.blocks():
                batch, line = self.new_records(block, part.path, offset, line), self.next_line
                yield batch
        except EnforcerError as error:
            if part.is_main_file and not isinstance(error, DamagedLogFile):
                raise
            if not is_half_compressed(part.path, error):
                self._add_unread(UnreadRange.from_error(part.path, error, _rotated_before(log, part.path)))
        else:
            self._check_has_records(part, log, records, unreadable)

    def _add_unread(self, unread: UnreadRange) -> None:
        self.file_problems += [] if unread in self.file_problems else [unread]

    def _check_has_records(self, part: LogPart, log: Path, records: int, unreadable: int) -> None:
        """Ignore a file without any record, unless its name marks it as a part of the log."""
        new = [spot for spot in self.unreadable[unreadable:] if spot.file is part.path]
        if new and self.records == records and not part.is_main_file and all(x.kind == "damaged" for x in new):
            self.unreadable[unreadable:] = [spot for spot in self.unreadable[unreadable:] if spot.file is not part.path]
            if is_rotated(log, part.path):
                self._add_unread(
                    UnreadRange.from_error(part.path, no_records_error(part.path), _rotated_before(log, part.path))
                )

    def oldest_first(self, log: Path, wanted: RecordFilter) -> Iterator[AuditRecord]:
        """Yield the wanted records, oldest first.

        Each node keeps its own order; several in one file are merged by time.
        """
        if not may_be_mixed(log):
            for batch in self.batches(log, wanted):
                yield from _records((text for text, _ in batch), wanted)
            return
        import tempfile

        with ExitStack() as stack:
            nodes = defaultdict[str, IO[bytes]](lambda: stack.enter_context(tempfile.SpooledTemporaryFile(_IN_MEMORY)))
            for batch in self.batches(log, wanted):
                for text, head in batch:
                    if wanted.may_match(text):
                        nodes[head.node].write(text + b"\n")
            for file in nodes.values():
                file.seek(0)
            yield from heapq.merge(*(_records(file, wanted) for file in nodes.values()), key=TIME)

    def newest_first(self, log: Path, wanted: RecordFilter, limit: int | None = None) -> Iterator[AuditRecord]:
        """Yield the wanted records, newest first.

        An older file is opened only when more are needed; ``limit`` bounds the memory.
        """
        if may_be_mixed(log):
            ends = defaultdict[str, deque[bytes]](lambda: deque(maxlen=limit))
            for text, head in chain.from_iterable(self.batches(log, wanted)):
                if not wanted.filters or matching_record(text, wanted):
                    ends[head.node].append(text)
            yield from reversed(deque(heapq.merge(*(_records(x, wanted) for x in ends.values()), key=TIME), limit))
            return
        for part in _newest_parts(log, wanted):
            if not _can_seek(part):
                batches = self.read_part(part, log)
                texts = (
                    text for batch in batches for text, _ in batch if limit is None or matching_record(text, wanted)
                )
                yield from _records(reversed(deque(filter(wanted.may_match, texts), limit)), wanted)
                continue
            records, unreadable = self.records, len(self.unreadable)
            part.check()
            with open_raw(part.path) as file:
                try:
                    for offset, block in blocks_backwards(file, part.offset, settled_size(file)):
                        yield from _records(
                            (x for x, _ in reversed(self.new_records(block, part.path, offset))), wanted
                        )
                except OSError as error:
                    self._add_unread(UnreadRange.from_error(part.path, read_error(part.path, error)))
            self._check_has_records(part, log, records, unreadable)


def no_records_error(file: Path) -> EnforcerError:
    """Build the error for a rotated file that has no record."""
    return EnforcerError(f"{file} holds no record", hint="if it is packed or encrypted, pipe it into --file -")


def is_half_compressed(file: Path, error: EnforcerError) -> bool:
    """Return True if logrotate is still compressing the file, or was interrupted.

    Then the whole file lies beside it.
    """
    if not isinstance(error, DamagedLogFile):
        return False
    whole = first_line(file.with_suffix("")) if file.suffix and not file.suffix[1:].isdigit() else b""
    return bool(whole) and first_line(file) in (b"", whole)


def _rotated_before(log: Path, file: Path) -> str:
    """Return the time at which the log started, if ``file`` was rotated before that; else ""."""
    first = parse_record(first_line(log)) if is_rotated(log, file) else None
    own = parse_record(first_line(file)) if first else None
    if first is None or (own and (own.node != first.node or own.time >= first.time)):
        return ""
    return max(first.time, bound.latest if (bound := TimeBound.from_record(first.raw)) else "")


def _records(texts: Iterable[bytes], wanted: RecordFilter) -> Iterator[AuditRecord]:
    return (record for text in texts if (record := matching_record(text, wanted)) is not None)


def _can_seek(part: LogPart) -> bool:
    try:
        return is_plain(part.path)
    except EnforcerError:  # reading it says why
        return False


def _newest_parts(log: Path, wanted: RecordFilter) -> Iterator[LogPart]:
    if wanted.since is not None or not exists(log):
        yield from reversed(parts_to_read(log, True, wanted))
        return
    yield LogPart(pin_path(log))
    yield from (LogPart(file, is_main_file=False) for file in reversed(pinned_files(log)) if file != log)


def may_be_mixed(log: Path) -> bool:
    """Return True if this file may join several logs, or another node's log may lie beside it."""
    if not exists(log):
        return False
    if is_pipe(log) or not is_plain(log):
        return True
    first = parse_record(first_line(log))
    copies = (parse_record(first_line(file)) for file in pinned_files(log) if file != log and not is_rotated(log, file))
    if any(copy and (first is None or copy.node != first.node) for copy in copies):
        return True
    with open_raw(log) as file:
        for offset, last in LogPart(log).backwards(file, 1, ALL):
            if first is None or first.node != last.node:
                return True
            begin, end = TimeBound.from_record(first.raw), TimeBound.from_record(last.raw)
            return begin is not None and end is not None and end.size - begin.size != offset
    return False
