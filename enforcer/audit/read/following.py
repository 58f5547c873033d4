# SPDX-License-Identifier: GPL-2.0-or-later
"""The latest records of a log, and then the new ones as they come."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice, takewhile
from pathlib import Path

from enforcer.audit.log_file import has_files, is_pipe
from enforcer.audit.read.parts import Part, record_in
from enforcer.audit.read.reader import new_lines
from enforcer.audit.read.reading import Reading
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Wanted
from enforcer.linux.presence import exists


def follow(reading: Reading, log: Path, wanted: Wanted, past: int | None) -> Iterator[Record | None]:
    """Yield the last ``past`` records, or all since ``wanted.since``, and go on for ever; None while nothing is new.

    A pipe is new as a whole, and it ends. Raises EnforcerError.
    """
    if exists(log) and is_pipe(log):
        for number, text in enumerate(Part(log).lines()):
            yield from (record_in(x, wanted) for x, _ in reading.sift(text, log, 0, number) if wanted.may_hold(x))
            yield None
        return
    new = new_lines(log)
    early = list(takewhile(bool, new))  # it marks the end first, so that no record falls between past and future
    if has_files(log):
        if past is None:
            yield from reading.oldest_first(log, wanted)
        else:
            yield from reversed(list(islice(reading.newest_first(log, wanted, past), past)))
    for found in chain(early, new):
        if found is None:
            yield None
        else:
            yield from filter(None, (record_in(text, wanted) for text, _ in reading.sift(found[1], log, found[0])))
