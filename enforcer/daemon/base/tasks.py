# SPDX-License-Identifier: GPL-2.0-or-later
"""What the daemon does all the time, and when it ends."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)


class Tasks:
    """If one of them fails, the daemon ends, so that the service manager starts another that can serve."""

    def __init__(self) -> None:
        self._over = asyncio.Event()
        self._why = ""
        self._running: list[asyncio.Task[None]] = []

    def start(self, *works: Coroutine[object, object, None]) -> None:
        """Run all of them until the daemon ends."""
        for work in works:
            task = asyncio.get_running_loop().create_task(work)
            task.add_done_callback(self._ended)
            self._running.append(task)

    def end(self) -> None:
        """The daemon is to end soon."""
        self._over.set()

    def fail(self, why: str) -> None:
        """The daemon cannot go on."""
        self._why = self._why or why
        self._over.set()

    async def over(self) -> None:
        """Wait for the end. Raises EnforcerError if it is a failure."""
        await self._over.wait()
        if self._why:
            raise EnforcerError(self._why, hint="systemctl restart enforcerd")

    async def close(self) -> None:
        """Stop all of them."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.critical("a part of the daemon failed", exc_info=task.exception())
            self.fail(f"a part of the daemon failed: {task.exception()}")
