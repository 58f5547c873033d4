# SPDX-License-Identifier: GPL-2.0-or-later
"""Long work on the daemon's loop, done in portions: whoever waits at the gate is answered in between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

T = TypeVar("T")

PORTION = 50  # items: what is done with each takes a fraction of a millisecond


async def in_portions(items: Iterable[T]) -> AsyncIterator[T]:
    """All items, one after the other. Others have their turn after each portion, and may change what was true."""
    for number, item in enumerate(tuple(items), 1):
        yield item
        if number % PORTION == 0:
            await asyncio.sleep(0)
