# SPDX-License-Identifier: GPL-2.0-or-later
"""Short ways for tests to read a log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from enforcer.audit.read.reader import ALL, last, parts_to_read
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord


def read(path: Path, *, rotated: bool = False, wanted: RecordFilter = ALL) -> Iterator[AuditRecord]:
    """Yield the records of a log, oldest first, without damaged lines."""
    for part in parts_to_read(path, rotated, wanted):
        yield from part.records(wanted)


def find(path: Path, event: str) -> AuditRecord | None:
    """Find the newest record of an event id, also in rotated files."""
    return next(iter(last(path, 1, rotated=True, wanted=ALL.by_event(event))), None)
