# SPDX-License-Identifier: GPL-2.0-or-later
"""Shared wake-up times for the periodic loops.

Waking the daemon costs more than most of their checks. So each loop waits for the next multiple of its period on the
event loop's clock, and one wake-up serves all of them. No pause is longer than its period.
"""

from __future__ import annotations

import asyncio


def next_tick(every_s: float) -> float:
    """Return the next multiple of the period, by the clock of the running loop."""
    return (asyncio.get_running_loop().time() // every_s + 1) * every_s


async def tick(every_s: float) -> None:
    """Sleep until the next multiple of the period."""
    await wait_until(next_tick(every_s), asyncio.Event())


async def wait_until(moment: float, wake: asyncio.Event) -> None:
    """Wait for the event, and set it at that moment at the latest."""
    timer = asyncio.get_running_loop().call_at(moment, wake.set)
    try:
        await wake.wait()
    finally:
        timer.cancel()
