# SPDX-License-Identifier: GPL-2.0-or-later
"""Synchronous calls with a timeout, for I/O that may hang on a dead file server.

``DiskAccess.ask`` is for coroutines. This is for functions that describe a device, and that run anywhere.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")
NOT_YET = "has not answered yet"


class TimedCalls:
    """Runs calls in threads with a timeout. At most one thread waits for each subject."""

    def __init__(self, within_s: float) -> None:
        self._within_s = within_s
        self._locks: dict[Hashable, threading.Lock] = {}
        self._late: set[Hashable] = set()

    def call(self, about: Hashable, question: Callable[[], T], last_progress_s: Callable[[], float] | None = None) -> T:
        """Call ``question``, and return its result or raise its error.

        Raises TimeoutError if there is no answer in time. After that, it is raised at once until the old question has
        been answered. The more questions are late, the shorter the timeout for others: many dead servers together hold
        us up for little longer than one.

        ``last_progress_s()`` returns the monotonic time of the last progress of a long question. The limit then counts
        from there.
        """
        within_s = self._within_s / (1 + len(self._late))
        lock = self._locks.setdefault(about, threading.Lock())
        if not lock.acquire(timeout=0 if about in self._late else within_s):
            raise TimeoutError
        answer: Future[T] = Future()

        def work() -> None:
            try:
                answer.set_result(question())
            except BaseException as error:
                answer.set_exception(error)
            finally:
                self._late.discard(about)
                lock.release()

        threading.Thread(target=work, name="in-time", daemon=True).start()
        left_s = within_s
        while left_s > 0:
            with contextlib.suppress(TimeoutError):
                return answer.result(left_s)
            left_s = last_progress_s() + within_s - time.monotonic() if last_progress_s and not answer.done() else 0
        if not answer.done():
            self._late.add(about)
        return answer.result(0)
