# SPDX-License-Identifier: GPL-2.0-or-later
"""Follow a log: the latest records, and then new ones as they arrive."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice, takewhile
from pathlib import Path

from enforcer.audit.log_file import has_files, is_pipe
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.parts import LogPart, matching_record
from enforcer.audit.read.reader import new_lines
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord
from enforcer.linux.presence import exists


def follow(reader: LogReader, log: Path, wanted: RecordFilter, past: int | None) -> Iterator[AuditRecord | None]:
    """Yield past records, then new ones for ever, and None while nothing is new.

    The past records are the last ``past`` ones, or all since ``wanted.since``.

    A pipe is new as a whole, and it ends. Raises EnforcerError.
    """
    if exists(log) and is_pipe(log):
        for number, text in enumerate(LogPart(log).lines()):
            yield from (
                matching_record(x, wanted) for x, _ in reader.new_records(text, log, 0, number) if wanted.may_match(x)
            )
            yield None
        return
    new = new_lines(log)
    early = list(takewhile(bool, new))  # it marks the end first, so that no record falls between past and future
    if has_files(log):
        if past is None:
            yield from reader.oldest_first(log, wanted)
        else:
            yield from reversed(list(islice(reader.newest_first(log, wanted, past), past)))
    for found in chain(early, new):
        if found is None:
            yield None
        else:
            yield from filter(
                None, (matching_record(text, wanted) for text, _ in reader.new_records(found[1], log, found[0]))
            )
