# SPDX-License-Identifier: GPL-2.0-or-later
"""List each fencing once, however many nodes have recorded it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from enforcer.audit.history.notes import reason_of
from enforcer.audit.read import old_records
from enforcer.audit.read.line import Line

FENCED = "fence-confirm"  # the kind of note


class Fencing(NamedTuple):
    """The first record of a fencing. ``node`` has written it, and ``reason`` names the fenced node."""

    time: str
    node: str
    reason: str


def fenced_boots(note: Line) -> Sequence[str]:
    """Return the boot ids that a note records as fenced."""
    return note.boot_ids or old_records.fenced_boots(note.reason)


class FencingCollector:
    """Keeps the earliest note about each fenced boot."""

    def __init__(self) -> None:
        self._by_boot: dict[str, Fencing] = {}

    def add(self, note: Line) -> None:
        """Add a note of the kind ``FENCED``."""
        fencing = Fencing(note.time, note.node, reason_of(note))
        for boot_id in fenced_boots(note) or [note.reason]:
            self._by_boot[boot_id] = min(fencing, self._by_boot.get(boot_id, fencing))

    def result(self) -> list[Fencing]:
        """Return the fencings, oldest first."""
        return sorted(set(self._by_boot.values()))
