# SPDX-License-Identifier: GPL-2.0-or-later
"""Add to a mount's record the mount point that a later note of the kind ``mounted`` names."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.audit.log_file import is_pipe
from enforcer.audit.read import reader
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.view import AuditRecord
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import text

_NOTES = reader.ALL.with_filter(lambda record: record.kind == "mounted", '"mounted"')


class MountPointFiller:
    """Fills in the missing mount points of records.

    A filter may have hidden the notes, so it reads ``logs`` for them, twice at most.
    """

    def __init__(self, logs: Sequence[Path]) -> None:
        self._logs = logs
        self._targets: dict[tuple[str, str], str] = {}
        self._read_from: str | None = None

    def fill(self, records: Sequence[AuditRecord]) -> list[AuditRecord]:
        self._remember(records)
        if lacking := [
            each for each in records if _lacks_target(each) and (each.boot_id, each.id) not in self._targets
        ]:
            self._read(min(lacking, key=lambda each: each.time))
        return [replace(x, target=self._targets.get((x.boot_id, x.id), "")) if _lacks_target(x) else x for x in records]

    def _remember(self, records: Iterable[AuditRecord]) -> None:
        self._targets.update({(x.boot_id, text(x.raw, "event")): x.target for x in records if x.kind == "mounted"})

    def _read(self, oldest: AuditRecord) -> None:
        if self._read_from is not None and self._read_from <= oldest.time:
            return
        since = oldest.when if self._read_from is None else None
        self._read_from = oldest.time if since else ""
        for log in self._logs:
            with contextlib.suppress(EnforcerError):  # the reading for the answer names the same error
                if not is_pipe(log):
                    self._remember(LogReader().oldest_first(log, _NOTES.not_before(since) if since else _NOTES))


def _lacks_target(record: AuditRecord) -> bool:
    return record.kind == "mount" and not record.target and record.effect != "refuse" and bool(record.id)
