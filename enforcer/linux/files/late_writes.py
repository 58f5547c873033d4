# SPDX-License-Identifier: GPL-2.0-or-later
"""Repeats a write that has failed until it succeeds, for files that nothing else would write again.

A thread does that, and runs only while a write waits. A late write has the effect that it would have had in time: it is
dropped if a newer one comes, or if anybody else has replaced or removed the file since.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from enforcer.linux.files.disk_space import RETRY_S

log = logging.getLogger(__name__)


class _PendingWrite(NamedTuple):
    write: Callable[[], object]
    version: tuple[int, int] | None  # of the file after the failure


class LateWrites:
    """Runs the writes of one owner, one at a time, and retries those that fail.

    Pending writes end with this object.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: dict[Path, _PendingWrite] = {}
        self._is_retrying = False

    def attempt(self, file: Path, write: Callable[[], object]) -> None:
        """Call ``write``, which replaces or removes ``file``.

        If it fails, raise its OSError and call it again later.
        """
        with self._lock:
            self._pending.pop(file, None)
            try:
                write()
            except OSError:
                self._pending[file] = _PendingWrite(write, _version(file))
                self._start()
                raise

    def _start(self) -> None:
        if not self._is_retrying:
            with contextlib.suppress(RuntimeError):  # no thread is to be had; the next failure tries again
                threading.Thread(target=_retry_loop, args=(weakref.ref(self),), name="late-writes", daemon=True).start()
                self._is_retrying = True

    def retry_pending(self) -> bool:
        """Retry each pending write. Returns True if any is left."""
        with self._lock:
            for file, pending in list(self._pending.items()):
                try:
                    if _version(file) == pending.version:
                        pending.write()
                        log.info("%s is up to date again", file)
                    del self._pending[file]
                except OSError:
                    self._pending[file] = pending._replace(version=_version(file))
            self._is_retrying = bool(self._pending)
            return self._is_retrying


def _retry_loop(owner: weakref.ref[LateWrites]) -> None:
    while True:
        time.sleep(RETRY_S)
        if (writes := owner()) is None or not writes.retry_pending():
            return
        del writes


def _version(file: Path) -> tuple[int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns
