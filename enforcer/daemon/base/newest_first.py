# SPDX-License-Identifier: GPL-2.0-or-later
"""Lets one piece of work run at a time, so that a burst of callers does not starve the loop with their threads.

The newest goes first. So a caller does not wait for a hundred earlier ones whose disks have just died.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator

LONGEST_S = 0.25  # work that lasts longer may hang: it runs on, and the next one begins
MOST_WAIT_S = 5.0  # then work runs without a turn, however many newer ones have come


class NewestFirst:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self._waiting = deque[asyncio.Event]()
        self._running: asyncio.Event | None = None

    @contextlib.asynccontextmanager
    async def turn(self, *, last: bool = False) -> AsyncIterator[None]:
        """Wait until the work before has ended, or has lasted too long. ``last``: behind all others that wait."""
        mine = asyncio.Event()
        (self._waiting.appendleft if last else self._waiting.append)(mine)
        self._end(None)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if last else MOST_WAIT_S):
                    await mine.wait()
            self._leave_queue(mine)
            with contextlib.ExitStack() as stack:
                stack.callback(asyncio.get_running_loop().call_later(LONGEST_S, self._end, mine).cancel)
                yield
        finally:
            self._leave_queue(mine)
            self._end(mine)

    def _leave_queue(self, turn: asyncio.Event) -> None:
        if not turn.is_set():
            turn.set()
            self._waiting.remove(turn)

    def _end(self, turn: asyncio.Event | None) -> None:
        """Begin the next turn, if this one is running."""
        if self._running is turn:
            self._running = self._waiting.pop() if self._waiting else None
            if self._running is not None:
                self._running.set()
