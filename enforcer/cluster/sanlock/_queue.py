# SPDX-License-Identifier: GPL-2.0-or-later
"""The queue of this node's looks at the records and of its steps. They reach the disk one after the other."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from enforcer.cluster.sanlock._lock import late
from enforcer.cluster.sanlock.snapshot import Moment


class Queue:
    """Callers share a look that began after they had asked. One that has failed serves nobody else."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._begun = 0  # counts the looks
        self._last: Moment | None = None  # of the last look, unless a step has followed it

    async def look(self, read: Callable[[], Awaitable[Moment | None]], end_s: float) -> Moment | None:
        """Wait for a look that begins now or later. Raises StoreUnavailable."""
        begun = self._begun
        async with self._turn:
            if asyncio.get_running_loop().time() >= end_s:  # after a stall, the callers that have gone come first
                raise late("an earlier access to the disk took too long")
            if self._last is None or self._begun == begun:
                self._begun += 1
                self._last = None
                self._last = await read()
            return self._last

    @contextlib.asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Have the turn for a step. The callers behind it see what it has written."""
        async with self._turn:
            self._last = None
            yield
