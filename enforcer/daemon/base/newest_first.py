# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs one job at a time, so that the threads of a burst of callers do not starve the loop.

The newest goes first. So a caller does not wait for a hundred earlier ones whose disks have just died.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator

MAX_HOLD_S = 0.25  # work that lasts longer may hang: it runs on, and the next one begins
MAX_WAIT_S = 5.0  # then work runs without the lock, however many newer ones have come


class NewestFirstLock:
    """A lock that serves its newest waiter first. It belongs to one event loop."""

    def __init__(self) -> None:
        self._waiting = deque[asyncio.Event]()
        self._running: asyncio.Event | None = None

    @contextlib.asynccontextmanager
    async def lock(self, *, last: bool = False) -> AsyncIterator[None]:
        """Wait until the work before has ended, or has lasted too long. ``last``: behind all others that wait."""
        mine = asyncio.Event()
        (self._waiting.appendleft if last else self._waiting.append)(mine)
        self._release(None)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if last else MAX_WAIT_S):
                    await mine.wait()
            self._leave_queue(mine)
            with contextlib.ExitStack() as stack:
                stack.callback(asyncio.get_running_loop().call_later(MAX_HOLD_S, self._release, mine).cancel)
                yield
        finally:
            self._leave_queue(mine)
            self._release(mine)

    def _leave_queue(self, waiter: asyncio.Event) -> None:
        if not waiter.is_set():
            waiter.set()
            self._waiting.remove(waiter)

    def _release(self, waiter: asyncio.Event | None) -> None:
        """Pass the lock to the next waiter, if this one holds it."""
        if self._running is waiter:
            self._running = self._waiting.pop() if self._waiting else None
            if self._running is not None:
                self._running.set()
