# SPDX-License-Identifier: GPL-2.0-or-later
"""How this node stands with the lease store, as the daemon's last look at it left it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TypeVar

T = TypeVar("T")
Asked = TypeVar("Asked")
_ROUND_S = 3.0  # so long an answer waits for a round


@dataclass(slots=True)
class StoreState:
    """Written by the daemon's reconciler, read by everybody else."""

    trouble: str = ""  # what is wrong with the store, or ""
    adopted: bool = False  # the leases that this boot held before the daemon started are known
    stopped: bool = False  # it answers, but went back in time
    no_session: bool = False  # it answers, but this node has no live session
    barred: bool = False  # it refuses this boot, which was confirmed fenced
    set_backs: int = 0  # counts the rounds that have found that it went back in time
    _is_wanted: bool = False
    _pause: asyncio.Timeout | None = field(default=None, init=False)
    _next_round: asyncio.Event = field(default_factory=asyncio.Event, init=False, compare=False)  # set at its end
    _this_round: asyncio.Event = field(default_factory=asyncio.Event, init=False, compare=False)

    def hurry(self) -> None:
        """Have the next look begin at once."""
        self._is_wanted = True
        if self._pause is not None and not self._pause.expired():
            self._pause.reschedule(0)

    def up_to_date(self, answer: Callable[[Asked], Awaitable[T]]) -> Callable[[Asked], Awaitable[T]]:
        """Let a verb wait for a new round while the store seems stopped. Any node may have just rebuilt it."""

        async def after_round(request: Asked) -> T:
            if self.stopped:
                self.hurry()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_ROUND_S):
                        await self._next_round.wait()
            return await answer(request)

        return after_round

    async def between_rounds(self, pause: Awaitable[None]) -> None:
        """Await the pause, unless somebody is in a hurry."""
        self._this_round.set()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0 if self._is_wanted else None) as self._pause:
                    await pause
        finally:
            self._is_wanted, self._pause = False, None
            self._this_round, self._next_round = self._next_round, asyncio.Event()
