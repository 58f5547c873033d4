# SPDX-License-Identifier: GPL-2.0-or-later
"""The stream of ``enforcer events``: first what is in use now, then each event as it happens.

See docs/events.md. All methods run on the daemon's loop. So a subscriber gets what is in use at one moment and every
event after it, and misses none in between. An event is made once, and never changed.

Nothing waits for a subscriber. The events that one has not read yet are queued for it, up to ``MAX_WAITING``. Then it
is notified that it is too slow, and disconnected.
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
MAX_WAITING = 1000
Event = Mapping[str, object]
Send = Callable[[Event], Awaitable[None]]
P = ParamSpec("P")


def fan_out(*listeners: Callable[P, None]) -> Callable[P, None]:
    """Combine several listeners into one, which calls them in order."""

    def call_all(*args: P.args, **kwargs: P.kwargs) -> None:
        for listener in listeners:
            listener(*args, **kwargs)

    return call_all


@dataclass(frozen=True, slots=True)
class _StoredEvent:
    """A stored event. Most are never requested, so each is formatted only when it is read."""

    event: str
    at: float  # time.time()
    facts: Event

    def render(self, node: str, *, now: bool = False) -> Event:
        """Format the event as a subscriber gets it."""
        at = stamp(datetime.fromtimestamp(self.at, UTC))
        head = {"schema": SCHEMA, "event": self.event, "time": at, "node": node, "now": now}
        return {**head, **{name: fact for name, fact in self.facts.items() if name not in head}}


class EventPublisher:
    """Tracks what is in use, and sends events to subscribers. ``node`` is this node's name."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._active: dict[tuple[str, str], _StoredEvent] = {}
        self._queues: list[asyncio.Queue[_StoredEvent | None]] = []

    def emit_begin(self, event: str, key: str, facts: Event) -> None:
        """Emit that something is in use from now on.

        The same ``key`` once more means that its facts have changed.
        """
        self._active[event, key] = self._broadcast(event, facts)

    def emit_end(self, began: str, key: str, event: str, **more: object) -> None:
        """Emit the end of what began with the event ``began``. Nothing is emitted if it never began."""
        before = self._active.pop((began, key), None)
        if before is not None:
            self._broadcast(event, {**before.facts, **more})

    def emit(self, event: str, facts: Event) -> None:
        """Emit an event that has no end."""
        self._broadcast(event, facts)

    def subscriber_count(self) -> int:
        """Return the number of subscribers."""
        return len(self._queues)

    async def stream(self, request: Event, send: Send, gone: asyncio.Future[bytes]) -> None:
        """Serve one subscriber until it is ``gone``.

        With ``now`` in its request, send only what is in use.

        Raises what ``send`` raises.
        """
        now, queue = tuple(self._active.values()), asyncio.Queue[_StoredEvent | None](MAX_WAITING)
        self._queues.append(queue)
        try:
            for event in now:
                await send(event.render(self._node, now=True))
            await send(self._marker_event(LIVE))
            while request.get("now") is not True:
                following = asyncio.ensure_future(queue.get())
                both: set[asyncio.Future[Any]] = {following, gone}
                await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                if not following.done():
                    following.cancel()
                    return
                stored = following.result()
                if stored is None:
                    await send(self._marker_event(TOO_SLOW))
                    return
                await send(stored.render(self._node))
        finally:
            if queue in self._queues:
                self._queues.remove(queue)

    def _broadcast(self, event: str, facts: Event) -> _StoredEvent:
        stored = _StoredEvent(event, time.time(), facts)
        for queue in tuple(self._queues):
            if queue.full():
                self._queues.remove(queue)
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait(None)
            else:
                queue.put_nowait(stored)
        return stored

    def _marker_event(self, event: str) -> Event:
        return _StoredEvent(event, time.time(), {}).render(self._node)
