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

from enforcer.linux.files.room import AGAIN_S

log = logging.getLogger(__name__)


class _Waiting(NamedTuple):
    write: Callable[[], object]
    version: tuple[int, int] | None  # of the file after the failure


class LateWrites:
    """The writes of one owner, one at a time. Those that wait end with this object."""

    def __init__(self) -> None:
        self._turn = threading.Lock()
        self._waiting: dict[Path, _Waiting] = {}
        self._is_repeating = False

    def attempt(self, file: Path, write: Callable[[], object]) -> None:
        """Call ``write``, which replaces or removes ``file``. Raises its OSError, and calls it again later."""
        with self._turn:
            self._waiting.pop(file, None)
            try:
                write()
            except OSError:
                self._waiting[file] = _Waiting(write, _version(file))
                self._start()
                raise

    def _start(self) -> None:
        if not self._is_repeating:
            with contextlib.suppress(RuntimeError):  # no thread is to be had; the next failure tries again
                threading.Thread(target=_repeat, args=(weakref.ref(self),), name="late-writes", daemon=True).start()
                self._is_repeating = True

    def catch_up(self) -> bool:
        """Try each write that waits. Returns whether any is left."""
        with self._turn:
            for file, waiting in list(self._waiting.items()):
                try:
                    if _version(file) == waiting.version:
                        waiting.write()
                        log.info("%s is up to date again", file)
                    del self._waiting[file]
                except OSError:
                    self._waiting[file] = waiting._replace(version=_version(file))
            self._is_repeating = bool(self._waiting)
            return self._is_repeating


def _repeat(owner: weakref.ref[LateWrites]) -> None:
    while True:
        time.sleep(AGAIN_S)
        if (writes := owner()) is None or not writes.catch_up():
            return
        del writes


def _version(file: Path) -> tuple[int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns
