# SPDX-License-Identifier: GPL-2.0-or-later
"""Transient errors of the storage or of one path, and the retry until they end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from enforcer.model.request_clock import remaining_s
from enforcer.storage.paths import NoPath

T = TypeVar("T")
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.1, 0.5


class StorageNotReady(OSError):
    """The storage is busy (EAGAIN), or changes its controller (EINPROGRESS).

    The command may be repeated.
    """

    def __str__(self) -> str:
        return str(self.strerror)


class PathInaccessible(StorageNotReady):
    """The path is logged in, but its port does not serve the LUN now. Another path may."""


def is_transient(error: BaseException) -> bool:
    """Return True if an error is transient.

    The kernel would hold its own I/O back, or try another path.
    """
    return isinstance(error, StorageNotReady) or (isinstance(error, NoPath) and error.queues)


async def retry_until_ready(ask: Callable[[], Awaitable[T]], within_s: float | None = None) -> T:
    """Repeat ``ask`` while its error is transient, by default until the caller's deadline.

    Then the last error is raised.
    """
    clock = asyncio.get_running_loop().time
    end_s = clock() + (remaining_s() if within_s is None else within_s)
    pause_s = _FIRST_PAUSE_S
    while True:
        try:
            return await ask()
        except OSError as error:
            if not is_transient(error) or clock() + pause_s >= end_s:
                raise
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _MAX_PAUSE_S)
