# SPDX-License-Identifier: GPL-2.0-or-later
"""Waits on for slow work in the background. A fixed limit would throw it away each time, and it would never end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from enforcer.model import request_clock
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, Patience

T = TypeVar("T")
#: It is asked again and again once the work is late. False ends the wait.
WaitsOn = Callable[[], bool]
_LONGEST_S = 120.0  # the kernel has given up on a command by then, unless its map waits for a path
_ASK_S = 0.25


async def patiently(work: Awaitable[T], late_s: float, waits_on: WaitsOn) -> T:
    """Return the result of ``work``. After ``late_s``, cancel it and raise TimeoutError unless ``waits_on()``."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({task}, timeout=late_s)
        while not task.done():
            if not waits_on():
                raise TimeoutError
            await asyncio.wait({task}, timeout=_ASK_S)
        return task.result()
    finally:
        task.cancel()


async def ask_patiently(
    disks: DiskAccess, patience: Patience, dev: DevNum, question: Callable[[], T], waits_on: WaitsOn | None
) -> T:
    """As ``DiskAccess.ask``. With ``waits_on``, the end of the patience only makes the answer late."""
    if waits_on is None:
        return await disks.ask(patience, dev, question)
    return await patiently(lengthened(disks.ask(patience, dev, question), _LONGEST_S), patience.within_s, waits_on)


async def lengthened(work: Awaitable[T], for_s: float) -> T:
    """Give the waits of ``work`` so many seconds, as if a caller had them left."""
    with request_clock.running(for_s):
        return await work
