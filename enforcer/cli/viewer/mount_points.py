# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives the record of a mount the mount point that a later note of the kind ``mounted`` names."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.audit.log_file import is_pipe
from enforcer.audit.read import reader
from enforcer.audit.read.reading import Reading
from enforcer.audit.read.view import Record
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import text

_NOTES = reader.ALL.also(lambda record: record.kind == "mounted", '"mounted"')


class MountPoints:
    """A filter may have hidden the notes, so it reads ``logs`` for them, twice at most."""

    def __init__(self, logs: Sequence[Path]) -> None:
        self._logs = logs
        self._targets: dict[tuple[str, str], str] = {}
        self._read_from: str | None = None

    def filled(self, records: Sequence[Record]) -> list[Record]:
        self._learn(records)
        if lacking := [each for each in records if _lacks(each) and (each.boot_id, each.id) not in self._targets]:
            self._read(min(lacking, key=lambda each: each.time))
        return [replace(x, target=self._targets.get((x.boot_id, x.id), "")) if _lacks(x) else x for x in records]

    def _learn(self, records: Iterable[Record]) -> None:
        self._targets.update({(x.boot_id, text(x.raw, "event")): x.target for x in records if x.kind == "mounted"})

    def _read(self, oldest: Record) -> None:
        if self._read_from is not None and self._read_from <= oldest.time:
            return
        since = oldest.when if self._read_from is None else None
        self._read_from = oldest.time if since else ""
        for log in self._logs:
            with contextlib.suppress(EnforcerError):  # the reading for the answer names the same trouble
                if not is_pipe(log):
                    self._learn(Reading().oldest_first(log, _NOTES.by_time(since) if since else _NOTES))


def _lacks(record: Record) -> bool:
    return record.kind == "mount" and not record.target and record.effect != "refuse" and bool(record.id)
