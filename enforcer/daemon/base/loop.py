# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's event loop. It hands work to threads by a shorter way than asyncio's own.

A first mount goes to a thread about ten times. Through ``concurrent.futures``, each way there and back takes longer
than the work. The threads follow the rules of ``workers.py``: their number grows as needed, and some may never return.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from queue import SimpleQueue
from typing import Any, TypeVar

from enforcer.daemon.base.workers import SHUTDOWN_WAIT_S
from enforcer.linux.processes import priority

T = TypeVar("T")
_POLL_S = 0.01
_Job = tuple[asyncio.Future[Any], Callable[..., object], tuple[object, ...]]


class DaemonLoop(asyncio.SelectorEventLoop):
    """Event loop with its own worker threads.

    Only the loop counts threads and jobs, so that takes no lock.
    """

    def __init__(self) -> None:
        super().__init__()
        self._jobs = SimpleQueue[_Job | None]()
        self._threads = self._unfinished = 0

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: object) -> asyncio.Future[T]:
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        if self._unfinished == self._threads:
            threading.Thread(target=self._work, name=f"work_{self._threads}", daemon=True).start()
            self._threads += 1
        answer: asyncio.Future[T] = self.create_future()
        self._unfinished += 1
        self._jobs.put((answer, func, args))
        return answer

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109, an override
        """Wait for the work that has begun, but not for good."""
        end_s = self.time() + SHUTDOWN_WAIT_S
        while self._unfinished and self.time() < end_s:  # noqa: ASYNC110, once at the end
            await asyncio.sleep(_POLL_S)
        for _ in range(self._threads):
            self._jobs.put(None)

    def _work(self) -> None:
        priority.restore_priority()  # the loop may have made this thread just after it started a child
        while job := self._jobs.get():
            self._run_job(*job)
            del job  # or it would keep its answer until the next job comes

    def _run_job(self, answer: asyncio.Future[Any], func: Callable[..., object], args: tuple[object, ...]) -> None:
        settle: Callable[[Any], None] = answer.set_result
        try:
            outcome = None if answer.cancelled() else func(*args)
        except BaseException as error:
            settle, outcome = answer.set_exception, error
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(self._finish_job, answer, settle, outcome)

    def _finish_job(self, answer: asyncio.Future[Any], settle: Callable[[Any], None], outcome: object) -> None:
        self._unfinished -= 1
        if not answer.cancelled():
            settle(outcome)
