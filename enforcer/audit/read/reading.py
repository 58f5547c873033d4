# SPDX-License-Identifier: GPL-2.0-or-later
"""One command's way through its logs: all files of each, every record once, and an account of what was not read."""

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
    Damaged,
    cannot_read,
    first_line,
    held,
    held_files,
    is_pipe,
    is_plain,
    opened,
    settled_size,
)
from enforcer.audit.read.backwards import blocks_backwards
from enforcer.audit.read.before import Before
from enforcer.audit.read.parts import Part, parsed, record_in
from enforcer.audit.read.reader import ALL, parts_of
from enforcer.audit.read.sieve import Sieve
from enforcer.audit.read.unread import Unread
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Wanted
from enforcer.audit.rotation import is_rotated
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError

Batch = list[tuple[bytes, Any]]
TIME: Final = attrgetter("time")
_IN_MEMORY: Final = 4 << 20  # bytes for each node of a file with several


class Reading(Sieve):
    """A log that cannot be opened, or is none, raises EnforcerError. Any other trouble goes into the account."""

    def batches(self, log: Path, wanted: Wanted = ALL) -> Iterator[Batch]:
        """The records of a log and of its rotated files, oldest file first. Only ``wanted.since`` is looked at."""
        begun = first_line(log)
        for part in (parts := parts_of(log, True, wanted)):
            yield from self.of_part(part, log)
        if begun and parts[-1].named and first_line(parts[-1].path) != begun:  # copytruncate has emptied it meanwhile
            for part in parts_of(log, True, wanted):
                yield from self.of_part(part, log)

    def of_part(self, part: Part, log: Path) -> Iterator[Batch]:
        """The records of one file."""
        records, spots, line = self.records, len(self.spots), 0
        try:
            place = part.place
            for block in part.blocks():
                batch, line = self.sift(block, part.path, place, line), self.next_line
                yield batch
        except EnforcerError as error:
            if part.named and not isinstance(error, Damaged):
                raise
            if not is_half_packed(part.path, error):
                self._note(Unread.of(part.path, error, _ended(log, part.path)))
        else:
            self._judge_file(part, log, records, spots)

    def _note(self, unread: Unread) -> None:
        self.others += [] if unread in self.others else [unread]

    def _judge_file(self, part: Part, log: Path, records: int, spots: int) -> None:
        """A file without any record is a stranger, unless its name says that it is a part of the log."""
        new = [spot for spot in self.spots[spots:] if spot.file is part.path]
        if new and self.records == records and not part.named and all(x.kind == "damaged" for x in new):
            self.spots[spots:] = [spot for spot in self.spots[spots:] if spot.file is not part.path]
            if is_rotated(log, part.path):
                self._note(Unread.of(part.path, no_records(part.path), _ended(log, part.path)))

    def oldest_first(self, log: Path, wanted: Wanted) -> Iterator[Record]:
        """The wanted records. Each node keeps its own order; several in one file are merged by time."""
        if not may_be_mixed(log):
            for batch in self.batches(log, wanted):
                yield from _records((text for text, _ in batch), wanted)
            return
        import tempfile

        with ExitStack() as stack:
            nodes = defaultdict[str, IO[bytes]](lambda: stack.enter_context(tempfile.SpooledTemporaryFile(_IN_MEMORY)))
            for batch in self.batches(log, wanted):
                for text, head in batch:
                    if wanted.may_hold(text):
                        nodes[head.node].write(text + b"\n")
            for file in nodes.values():
                file.seek(0)
            yield from heapq.merge(*(_records(file, wanted) for file in nodes.values()), key=TIME)

    def newest_first(self, log: Path, wanted: Wanted, most: int | None = None) -> Iterator[Record]:
        """The same from the end. It opens an older file only when asked for more; ``most`` bounds the memory."""
        if may_be_mixed(log):
            ends = defaultdict[str, deque[bytes]](lambda: deque(maxlen=most))
            for text, head in chain.from_iterable(self.batches(log, wanted)):
                if not wanted.filters or record_in(text, wanted):
                    ends[head.node].append(text)
            yield from reversed(deque(heapq.merge(*(_records(x, wanted) for x in ends.values()), key=TIME), most))
            return
        for part in _newest_parts(log, wanted):
            if not _can_seek(part):
                batches = self.of_part(part, log)
                texts = (text for batch in batches for text, _ in batch if most is None or record_in(text, wanted))
                yield from _records(reversed(deque(filter(wanted.may_hold, texts), most)), wanted)
                continue
            records, spots = self.records, len(self.spots)
            part.check()
            with opened(part.path) as file:
                try:
                    for place, block in blocks_backwards(file, part.place, settled_size(file)):
                        yield from _records((x for x, _ in reversed(self.sift(block, part.path, place))), wanted)
                except OSError as error:
                    self._note(Unread.of(part.path, cannot_read(part.path, error)))
            self._judge_file(part, log, records, spots)


def no_records(file: Path) -> EnforcerError:
    """The error for a rotated file in which nothing is a record."""
    return EnforcerError(f"{file} holds no record", hint="if it is packed or encrypted, pipe it into --file -")


def is_half_packed(file: Path, error: EnforcerError) -> bool:
    """Whether logrotate is still packing it, or was interrupted: then the whole file lies beside it."""
    if not isinstance(error, Damaged):
        return False
    whole = first_line(file.with_suffix("")) if file.suffix and not file.suffix[1:].isdigit() else b""
    return bool(whole) and first_line(file) in (b"", whole)


def _ended(log: Path, file: Path) -> str:
    """When the log itself began, if ``file`` was rotated before that; else nothing."""
    first = parsed(first_line(log)) if is_rotated(log, file) else None
    own = parsed(first_line(file)) if first else None
    if first is None or (own and (own.node != first.node or own.time >= first.time)):
        return ""
    return max(first.time, promise.latest if (promise := Before.of(first.raw)) else "")


def _records(texts: Iterable[bytes], wanted: Wanted) -> Iterator[Record]:
    return (record for text in texts if (record := record_in(text, wanted)) is not None)


def _can_seek(part: Part) -> bool:
    try:
        return is_plain(part.path)
    except EnforcerError:  # reading it says why
        return False


def _newest_parts(log: Path, wanted: Wanted) -> Iterator[Part]:
    if wanted.since is not None or not exists(log):
        yield from reversed(parts_of(log, True, wanted))
        return
    yield Part(held(log))
    yield from (Part(file, named=False) for file in reversed(held_files(log)) if file != log)


def may_be_mixed(log: Path) -> bool:
    """Whether somebody may have joined several logs in this file, or put another node's log beside it."""
    if not exists(log):
        return False
    if is_pipe(log) or not is_plain(log):
        return True
    first = parsed(first_line(log))
    copies = (parsed(first_line(file)) for file in held_files(log) if file != log and not is_rotated(log, file))
    if any(copy and (first is None or copy.node != first.node) for copy in copies):
        return True
    with opened(log) as file:
        for place, last in Part(log).backwards(file, 1, ALL):
            if first is None or first.node != last.node:
                return True
            begin, end = Before.of(first.raw), Before.of(last.raw)
            return begin is not None and end is not None and end.size - begin.size != place
    return False
