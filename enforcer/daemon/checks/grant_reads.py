# SPDX-License-Identifier: GPL-2.0-or-later
"""What was read from the disks after one grant. It serves all checks of all uses of that grant."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Any, TypeVar

from enforcer.model.disks.resource import DevNum

_T = TypeVar("_T")


class GrantReads:
    """``starts``: the first bytes of each disk, as the look for its marks has read them."""

    def __init__(self, starts: Mapping[DevNum, bytes]) -> None:
        self.starts = starts
        self._answers: dict[Hashable, Any] = {}
        self._turn = asyncio.Lock()

    async def once(self, about: Hashable, read: Callable[[], Awaitable[_T]]) -> _T:
        """Return the answer of the first caller's read. One that has failed serves nobody else."""
        async with self._turn:
            if about not in self._answers:
                self._answers[about] = await read()
        answer: _T = self._answers[about]
        return answer
