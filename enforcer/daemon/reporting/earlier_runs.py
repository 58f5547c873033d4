# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries two facts from one daemon to the next: the event numbers that are used, and the time of the last record.

The kernel numbers the events, and its counter ends with the gate. So a file keeps the next free thousand.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
from functools import partial
from pathlib import Path

from enforcer.audit.read.view import AuditRecord
from enforcer.audit.record import event_id
from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites

_FILE = "event-numbers"  # in the run directory
_BLOCK = 1000
_TAIL_BYTES = 256 << 10


def used_numbers(run_dir: Path) -> int:
    """Return the number after which a new gate goes on."""
    try:
        return int((run_dir / _FILE).read_bytes()[:18])
    except (OSError, ValueError):
        return 0


class EventNumbers:
    """Keeps the file ahead of all recorded numbers."""

    def __init__(self, run_dir: Path, log_dir: Path, boot_id: str) -> None:
        self._file = run_dir / _FILE
        self._limit = used_numbers(run_dir)
        self._late = LateWrites()
        start = re.escape(event_id(boot_id, 0).removesuffix("0").encode())
        logged = re.findall(rb'"id":"%b(\d{1,17})"' % start, _tail(log_dir))  # older versions keep no such file
        self.use(max(map(int, logged), default=0))

    def use(self, number: int) -> None:
        if number > self._limit:
            self._limit = (number // _BLOCK + 1) * _BLOCK
            with contextlib.suppress(OSError):
                self._late.attempt(self._file, partial(atomic_file.write, self._file, f"{self._limit}\n"))


def last_record_time(log_dir: Path) -> str:
    """Return the time of the last record that proves a running daemon, or ""."""
    records = filter(None, map(AuditRecord.parse, reversed(_tail(log_dir).splitlines())))
    return next((each.time for each in records if "user" not in each.raw), "")


def _tail(log_dir: Path) -> bytes:
    for name in ("audit.jsonl", "audit.jsonl.1"):
        with contextlib.suppress(OSError), io.FileIO(log_dir / name, opener=_open_nonblocking) as file:
            if size := os.fstat(file.fileno()).st_size:
                return os.pread(file.fileno(), _TAIL_BYTES, max(0, size - _TAIL_BYTES))
    return b""


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY)
