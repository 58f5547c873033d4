# SPDX-License-Identifier: GPL-2.0-or-later
"""Cache of the disk reads after one grant. It serves all checks of all uses of that grant."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Any, TypeVar

from enforcer.model.disks.resource import DevNum

_T = TypeVar("_T")


class GrantReads:
    """Results of the disk reads after one grant.

    ``starts`` has the first bytes of each disk, as the check for marks has read them.
    """

    def __init__(self, starts: Mapping[DevNum, bytes]) -> None:
        self.starts = starts
        self._results: dict[Hashable, Any] = {}
        self._lock = asyncio.Lock()

    async def read_once(self, key: Hashable, read: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of the first caller's read. A failed read is not cached."""
        async with self._lock:
            if key not in self._results:
                self._results[key] = await read()
        answer: _T = self._results[key]
        return answer
