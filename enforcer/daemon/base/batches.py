# SPDX-License-Identifier: GPL-2.0-or-later
"""Splits long work on the daemon's loop into batches, so that waiting callers are served between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

T = TypeVar("T")

BATCH_SIZE = 50  # items: what is done with each takes a fraction of a millisecond


async def in_batches(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield all items in order. Other tasks run after each batch, and may change what was true."""
    for number, item in enumerate(tuple(items), 1):
        yield item
        if number % BATCH_SIZE == 0:
            await asyncio.sleep(0)
