# SPDX-License-Identifier: GPL-2.0-or-later
"""Serialize the commands to a LUN, which cannot be cancelled.

A caller may stop waiting, but the command is tracked until it ends. A thread that waits in the kernel for a hung path
cannot be ended, and its command is carried out once the path is back. So the old command may overtake a later one, and
a state that was read meanwhile may not last. Here the next command to that LUN waits for it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class LunCommands:
    """Runs one command at a time for each LUN. All methods run on the daemon's loop."""

    def __init__(self) -> None:
        self._in_flight: dict[str, asyncio.Future[None]] = {}

    def is_in_flight(self, lun: str) -> bool:
        """True if a command, abandoned or still awaited, may yet be carried out."""
        return lun in self._in_flight

    async def wait_idle(self, lun: str) -> None:
        """Wait until no command is under way."""
        while (earlier := self._in_flight.get(lun)) is not None:
            await asyncio.shield(earlier)

    async def run(self, lun: str, work: Callable[[], T]) -> T:
        """Do ``work`` in a thread, after everything that was begun before. Raises what it raises."""
        await self.wait_idle(lun)
        loop = asyncio.get_running_loop()
        finished = self._in_flight[lun] = loop.create_future()
        # Whose it is first: the thread's, which begins, or the caller's, who calls it off.
        start_lock = threading.Lock()

        def on_finished() -> None:
            if not finished.done():
                finished.set_result(None)
                del self._in_flight[lun]

        def command() -> T:
            if not start_lock.acquire(blocking=False):
                raise InterruptedError
            try:
                return work()
            finally:
                loop.call_soon_threadsafe(on_finished)

        try:
            return await asyncio.to_thread(command)
        finally:
            if start_lock.acquire(blocking=False):
                on_finished()
