# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the boot that saves a crash dump from shared disks. It is part of the generator's early copy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer._next_boot.note import Note
from enforcer._next_boot.tables import Line


def is_running(root: Path) -> bool:
    return (root / "proc/vmcore").exists()


def bar(lines: Sequence[Line], noted: Note | None, early: Path, prefix: str, etc: Path) -> Iterator[str]:
    """Write the units of such a boot, and yield the sentences for the journal. Raises OSError."""
    yield from ()
