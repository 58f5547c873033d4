# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's background tasks, and its stop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)


class DaemonTasks:
    """The background tasks of the daemon.

    If one of them fails, the daemon ends, so that the service manager starts another that can serve.
    """

    def __init__(self) -> None:
        self._stopped = asyncio.Event()
        self._failure = ""
        self._running: list[asyncio.Task[None]] = []

    def start(self, *coroutines: Coroutine[object, object, None]) -> None:
        """Run these coroutines until the daemon stops."""
        for coroutine in coroutines:
            task = asyncio.get_running_loop().create_task(coroutine)
            task.add_done_callback(self._on_task_done)
            self._running.append(task)

    def request_stop(self) -> None:
        """Request the daemon's stop."""
        self._stopped.set()

    def fail(self, reason: str) -> None:
        """Stop the daemon with an error, because it cannot go on."""
        self._failure = self._failure or reason
        self._stopped.set()

    async def wait_for_stop(self) -> None:
        """Wait until the daemon must stop. Raises EnforcerError if that is due to a failure."""
        await self._stopped.wait()
        if self._failure:
            raise EnforcerError(self._failure, hint="systemctl restart enforcerd")

    async def close(self) -> None:
        """Cancel all tasks, and wait for them."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            log.critical("a part of the daemon failed", exc_info=task.exception())
            self.fail(f"a part of the daemon failed: {task.exception()}")
