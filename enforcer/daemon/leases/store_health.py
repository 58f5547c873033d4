# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's state with the lease store, as of the daemon's last read of it."""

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
class StoreHealth:
    """Health of this node's access to the store. The reconciler writes it, all others read it."""

    error: str = ""  # what is wrong with the store, or ""
    adopted: bool = False  # the leases that this boot held before the daemon started are known
    stopped: bool = False  # it answers, but went back in time
    no_session: bool = False  # it answers, but this node has no live session
    barred: bool = False  # it refuses this boot, which was confirmed fenced
    rollbacks: int = 0  # counts the rounds that have found that it went back in time
    _round_requested: bool = False
    _pause: asyncio.Timeout | None = field(default=None, init=False)
    _next_round: asyncio.Event = field(default_factory=asyncio.Event, init=False, compare=False)  # set at its end
    _this_round: asyncio.Event = field(default_factory=asyncio.Event, init=False, compare=False)

    def request_round(self) -> None:
        """Have the next round start at once."""
        self._round_requested = True
        if self._pause is not None and not self._pause.expired():
            self._pause.reschedule(0)

    def with_fresh_round(self, answer: Callable[[Asked], Awaitable[T]]) -> Callable[[Asked], Awaitable[T]]:
        """Wrap a verb so that it waits for a new round while the store seems stopped.

        Any node may have just rebuilt it.
        """

        async def after_round(request: Asked) -> T:
            if self.stopped:
                self.request_round()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_ROUND_S):
                        await self._next_round.wait()
            return await answer(request)

        return after_round

    async def between_rounds(self, pause: Awaitable[None]) -> None:
        """Await the pause, unless a round is requested."""
        self._this_round.set()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0 if self._round_requested else None) as self._pause:
                    await pause
        finally:
            self._round_requested, self._pause = False, None
            self._this_round, self._next_round = self._next_round, asyncio.Event()
