# SPDX-License-Identifier: GPL-2.0-or-later
"""Inbox for the audit notes of commands: one hidden file per note, beside the log.

The hash chain allows one writer. That is the daemon while it runs, and otherwise the command that holds ``LOCK``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from enforcer.audit.read.view import AuditRecord
from enforcer.linux.files import atomic_file
from enforcer.util.escape import to_json

VERB = "take-notes"  # asks the daemon to empty the inbox
LOCK = "audit.lock"  # in the run directory
LOCK_S = 3.0


def put(log_dir: Path, note: Mapping[str, object]) -> None:
    """Put a note into the inbox. Raises OSError."""
    log_dir.mkdir(parents=True, exist_ok=True, mode=0o750)
    atomic_file.write(log_dir / f".{time.time_ns():020}-{os.getpid()}.note", to_json(note), mode=0o600, durable=True)


def drain(log_dir: Path, write: Callable[[dict[str, object]], None]) -> None:
    """Pass each note to ``write``, oldest first. A note stays if that raises. Raises OSError."""
    for file in sorted(log_dir.glob(".*.note")):
        if note := AuditRecord.parse(file.read_bytes()):
            write(dict(note.raw))
        file.unlink()
