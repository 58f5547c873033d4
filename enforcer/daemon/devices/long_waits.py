# SPDX-License-Identifier: GPL-2.0-or-later
"""Keep waiting for slow background work.

A fixed timeout would discard it each time, and it would never end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from enforcer.model import request_clock
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, WaitPolicy

T = TypeVar("T")
#: It is asked again and again once the work is late. False ends the wait.
KeepWaiting = Callable[[], bool]
_MAX_WAIT_S = 120.0  # the kernel has given up on a command by then, unless its map waits for a path
_POLL_S = 0.25


async def wait_while(work: Awaitable[T], late_s: float, keep_waiting: KeepWaiting) -> T:
    """Return the result of ``work``.

    After ``late_s``, cancel it and raise TimeoutError unless ``keep_waiting()`` is true.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({task}, timeout=late_s)
        while not task.done():
            if not keep_waiting():
                raise TimeoutError
            await asyncio.wait({task}, timeout=_POLL_S)
        return task.result()
    finally:
        task.cancel()


async def ask_with_long_wait(
    disks: DiskAccess, wait_policy: WaitPolicy, dev: DevNum, question: Callable[[], T], keep_waiting: KeepWaiting | None
) -> T:
    """Run disk I/O as ``DiskAccess.ask`` does, but optionally wait beyond its timeout.

    With ``keep_waiting``, the timeout only makes the answer late.
    """
    if keep_waiting is None:
        return await disks.ask(wait_policy, dev, question)
    return await wait_while(
        with_time_budget(disks.ask(wait_policy, dev, question), _MAX_WAIT_S), wait_policy.within_s, keep_waiting
    )


async def with_time_budget(work: Awaitable[T], budget_s: float) -> T:
    """Give the waits of ``work`` so many seconds, as if a caller had them left."""
    with request_clock.running(budget_s):
        return await work
