# SPDX-License-Identifier: GPL-2.0-or-later
"""Lets a few releases run at a time, so that a burst of umounts starves neither the loop nor the store.

Each LUN has one release at a time. One that waits for a dead disk runs on, but gives its place to the next. On a busy
node every release is slow, and more of them would only be slower. So only time in which the loop is calm counts fully.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field

from enforcer.model.resource import ResourceId

AT_ONCE = 4  # as many again may run that another node waits for
_PLACE_S = 0.5
_STEP_S = 0.1
_CALM_S = 0.02  # a loop that wakes up later has other work
_BUSY_SHARE = 0.05  # so much of a busy step counts, or dead disks would keep their places on a node that is always busy


@dataclass(eq=False, slots=True)
class Place:
    """That of one release. ``last``: it has failed before, or gives back no lease."""

    resource: ResourceId
    last: bool
    left_s: float = _PLACE_S  # until it no longer counts as running
    begun: asyncio.Event = field(default_factory=asyncio.Event)


class ReleaseQueue:
    """Belongs to one event loop. ``awaited(resource)``: another node waits for that lease."""

    def __init__(self, awaited: Callable[[ResourceId], bool]) -> None:
        self._awaited = awaited
        self._waiting: dict[Place, None] = {}  # the oldest first
        self._running: dict[str, Place] = {}  # by LUN
        self._callers = 0
        self._ageing: asyncio.Task[None] | None = None

    @contextlib.asynccontextmanager
    async def place(self, resource: ResourceId, *, last: bool = False) -> AsyncIterator[Place]:
        """Wait for a place, and have it."""
        mine = Place(resource, last)
        self._waiting[mine] = None
        try:
            self._begin_next()
            if self._waiting and (self._ageing is None or self._ageing.done()):
                self._ageing = asyncio.create_task(self._age())
            await mine.begun.wait()
            yield mine
        finally:
            self._waiting.pop(mine, None)
            if mine.begun.is_set():
                del self._running[resource.lun]
                self._begin_next()

    @contextlib.contextmanager
    def behind_caller(self) -> Iterator[None]:
        """Run only one release at a time while a caller asks for a lease."""
        self._callers += 1
        try:
            yield
        finally:
            self._callers -= 1

    def wanted(self, lun: str) -> bool:
        """Tell whether a release on this LUN waits for its first try."""
        return any(each.resource.lun == lun and not each.last for each in self._waiting)

    def _begin_next(self) -> None:
        places = 1 if self._callers else AT_ONCE
        while self._waiting and (taken := sum(each.left_s > 0 for each in self._running.values())) < 2 * AT_ONCE:
            ready = [each for each in self._waiting if each.resource.lun not in self._running]
            first = next((each for each in ready if self._awaited(each.resource)), None)
            if first is None and taken < places:
                first = min(ready, key=lambda each: each.last, default=None)
            if first is None:
                return
            del self._waiting[first]
            self._running[first.resource.lun] = first
            first.begun.set()

    async def _age(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            due_s = loop.time() + _STEP_S
            await asyncio.sleep(_STEP_S)
            share = 1.0 if loop.time() - due_s < _CALM_S else _BUSY_SHARE
            for place in self._running.values():
                place.left_s -= share * _STEP_S
            self._begin_next()
