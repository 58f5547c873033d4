# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer events`` tells: first what is in use now, then each event as it happens (docs/events.md).

All methods run on the daemon's loop. So a subscriber gets what is in use at one moment and every event after it, and
misses none in between. An event is made once, and never changed.

Nobody waits for a subscriber. The events that one has not taken yet are kept for it, up to ``MOST_WAITING``. Then it is
told that it is too slow, and let go.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, ParamSpec

from enforcer.audit.record import stamp
from enforcer.model.events import LIVE, TOO_SLOW

SCHEMA = 1
MOST_WAITING = 1000
Event = Mapping[str, object]
Send = Callable[[Event], Awaitable[None]]
P = ParamSpec("P")


def to_all(*listeners: Callable[P, None]) -> Callable[P, None]:
    """One listener in the place of several. They hear one after the other."""

    def hear(*args: P.args, **kwargs: P.kwargs) -> None:
        for listener in listeners:
            listener(*args, **kwargs)

    return hear


@dataclass(frozen=True, slots=True)
class _Happened:
    """An event as it is kept. Most of them are never asked for, so the rest is done for who reads it."""

    event: str
    at: float  # time.time()
    facts: Event

    def told(self, node: str, *, now: bool = False) -> Event:
        """As a subscriber gets it."""
        at = stamp(datetime.fromtimestamp(self.at, UTC))
        head = {"schema": SCHEMA, "event": self.event, "time": at, "node": node, "now": now}
        return {**head, **{name: fact for name, fact in self.facts.items() if name not in head}}


class News:
    """Knows what is in use, and tells whoever wants to know. ``node``: this node's name."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._now: dict[tuple[str, str], _Happened] = {}
        self._waiting: list[asyncio.Queue[_Happened | None]] = []

    def begins(self, event: str, what: str, facts: Event) -> None:
        """From now on it is in use. The same ``what`` once more: its facts have changed."""
        self._now[event, what] = self._tell(event, facts)

    def ends(self, began: str, what: str, event: str, **more: object) -> None:
        """What ``began`` by that event is over. Nothing is told of what never began."""
        before = self._now.pop((began, what), None)
        if before is not None:
            self._tell(event, {**before.facts, **more})

    def happens(self, event: str, facts: Event) -> None:
        """Something that has no end."""
        self._tell(event, facts)

    def subscribers(self) -> int:
        """How many listen now."""
        return len(self._waiting)

    async def stream(self, request: Event, send: Send, gone: asyncio.Future[bytes]) -> None:
        """Serve one subscriber until it is ``gone``. With ``now`` in its request, tell only what is in use.

        Raises what ``send`` raises.
        """
        now, queue = tuple(self._now.values()), asyncio.Queue[_Happened | None](MOST_WAITING)
        self._waiting.append(queue)
        try:
            for event in now:
                await send(event.told(self._node, now=True))
            await send(self._made(LIVE))
            while request.get("now") is not True:
                following = asyncio.ensure_future(queue.get())
                both: set[asyncio.Future[Any]] = {following, gone}
                await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                if not following.done():
                    following.cancel()
                    return
                told = following.result()
                if told is None:
                    await send(self._made(TOO_SLOW))
                    return
                await send(told.told(self._node))
        finally:
            if queue in self._waiting:
                self._waiting.remove(queue)

    def _tell(self, event: str, facts: Event) -> _Happened:
        happened = _Happened(event, time.time(), facts)
        for queue in tuple(self._waiting):
            if queue.full():
                self._waiting.remove(queue)
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait(None)
            else:
                queue.put_nowait(happened)
        return happened

    def _made(self, event: str) -> Event:
        return _Happened(event, time.time(), {}).told(self._node)
