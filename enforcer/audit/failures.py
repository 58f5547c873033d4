# SPDX-License-Identifier: GPL-2.0-or-later
"""A root-only file with the arguments and output of failed steps, commands and fence agents.

They may hold a password, and records, Events and the journal have other readers. The file lies in the run directory, so
it reaches no disk, and writing it keeps no verdict waiting.
"""

from __future__ import annotations

import contextlib
import logging
from datetime import UTC, datetime
from pathlib import Path

from enforcer.audit.record import stamp
from enforcer.linux.files import atomic_file
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
POINTER = "; root finds more in "
_MAX_LINES = 100
_MAX_LINE_CHARS = 8192  # of a line


class FailureLog:
    """The file ``failures.log`` of a run directory."""

    def __init__(self, run_dir: Path) -> None:
        self._file = run_dir / "failures.log"

    def append(self, text: str) -> str:
        """Add a line, and return the clause that points to it. A failure that repeats keeps only its last line."""
        text = for_terminal(text, _MAX_LINE_CHARS)
        lines = []
        with contextlib.suppress(OSError):
            lines = self._file.read_text("utf-8", "replace").splitlines()
        lines = [line for line in lines if line.partition(" ")[2] != text]
        lines.append(f"{stamp(datetime.now(UTC))} {text}")
        try:
            atomic_file.write(self._file, "\n".join(lines[-_MAX_LINES:]) + "\n", mode=0o600)
        except OSError as error:
            log.error("%s cannot be written: %s", self._file, error.strerror)
            return ""
        return f"{POINTER}{self._file}"
