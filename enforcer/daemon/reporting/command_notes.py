# SPDX-License-Identifier: GPL-2.0-or-later
"""Moves the notes that commands have left beside the audit log into it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping
from pathlib import Path

from enforcer.audit import inbox
from enforcer.audit.writer import AuditLog
from enforcer.linux.files import file_lock

log = logging.getLogger(__name__)


def wait_for_command(run_dir: Path) -> None:
    """Let a command finish that writes the log itself. Later ones see the daemon's lock."""
    lock = run_dir / inbox.LOCK
    with contextlib.suppress(OSError):
        if lock.exists():
            with file_lock.locked(lock, inbox.LOCK_S):
                pass


class CommandNotes:
    def __init__(self, log_dir: Path, audit: AuditLog) -> None:
        self._log_dir, self._audit = log_dir, audit
        self._lock = asyncio.Lock()

    async def import_notes(self, _request: Mapping[str, object] | None = None) -> dict[str, object]:
        """Empty the inbox."""
        async with self._lock:
            try:
                await asyncio.to_thread(inbox.drain, self._log_dir, self._audit.submit)
            except OSError as error:
                log.error("cannot add the notes of commands to the audit log: %s", error)
        return {}
