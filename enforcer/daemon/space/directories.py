# SPDX-License-Identifier: GPL-2.0-or-later
"""Prepare the daemon's directories whenever there is space.

Each has its own loop, because its disk may hang.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.linux.files import disk_space, reserve

_EVERY_S = 63.0  # a multiple of the other loops' periods


async def create(directory: Path) -> None:
    """Create a directory for which the start had no space."""
    await _retry_until_done(lambda: directory.mkdir(mode=0o750, parents=True, exist_ok=True))


async def keep_reserve(directory: Path) -> None:
    """Fill the reserve of a directory, and again after it was drawn on. It runs for ever."""
    while True:
        await _retry_until_done(partial(_fill, directory))
        await tick(_EVERY_S)


def _fill(directory: Path) -> None:
    """Fill the reserve.

    Raises OSError, also if the spares would take the last space from files that are needed now.
    """
    if lack := disk_space.predict_space_error(directory, extra=(reserve.SPARES, reserve.SPARES * reserve.SPARE_BYTES)):
        raise lack
    reserve.fill(directory)


async def _retry_until_done(work: Callable[[], None]) -> None:
    while True:
        try:
            return await asyncio.to_thread(work)
        except OSError:
            await tick(disk_space.RETRY_S)
