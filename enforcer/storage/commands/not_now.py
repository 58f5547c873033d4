# SPDX-License-Identifier: GPL-2.0-or-later
"""The errors that mean "not now" or "not by this path", and the wait for their end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from enforcer.model.request_clock import left_s
from enforcer.storage.paths import NoPath

T = TypeVar("T")
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 0.5


class NotNow(OSError):
    """The storage is busy (EAGAIN), or changes its controller (EINPROGRESS). The command may be repeated."""

    def __str__(self) -> str:
        return str(self.strerror)


class Inaccessible(NotNow):
    """The path is logged in, but its port does not serve the LUN now. Another path may."""


def passes(error: BaseException) -> bool:
    """Tell whether an error says only "not now". The kernel would hold its own I/O back, or try another path."""
    return isinstance(error, NotNow) or (isinstance(error, NoPath) and error.queues)


async def until_ready(ask: Callable[[], Awaitable[T]], within_s: float | None = None) -> T:
    """Ask again while the error passes, by default until the caller's deadline. Then the last error is raised."""
    clock = asyncio.get_running_loop().time
    end_s = clock() + (left_s() if within_s is None else within_s)
    pause_s = _FIRST_PAUSE_S
    while True:
        try:
            return await ask()
        except OSError as error:
            if not passes(error) or clock() + pause_s >= end_s:
                raise
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
