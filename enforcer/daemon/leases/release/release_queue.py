# SPDX-License-Identifier: GPL-2.0-or-later
"""Lets a few releases run at a time, so that a burst of umounts starves neither the loop nor the store.

Each LUN has two lanes. In one of them, its volumes begin together, and count as one release. The other lane has one
release at a time. One that waits for a dead disk runs on, but gives its place to the next. On a busy node every release
is slow, and more of them would only be slower. So only time in which the loop is calm counts fully.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush, nsmallest
from typing import NamedTuple

from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume
from enforcer.util.index import Index

AT_ONCE = 4  # as many again may run that another node waits for
MOST_VOLUMES = 50  # in one lane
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


def _lane(resource: ResourceId) -> str:
    return resource.lun + "/" * is_volume(resource)


class _Ticket(NamedTuple):
    """The rank of a release that waits. The lowest begins first."""

    ordinary: bool  # no other node waits for it
    last: bool
    number: int
    place: Place


class ReleaseQueue:
    """Belongs to one event loop. ``awaited(resource)``: another node waits for that lease.

    ``changed()`` names the resources for which that may have changed since its last call. Without it, the queue asks
    about all that wait, at each step.
    """

    def __init__(
        self, awaited: Callable[[ResourceId], bool], changed: Callable[[], Iterable[ResourceId]] | None = None
    ) -> None:
        self._awaited = awaited
        self._changed = changed or (lambda: {place.resource for place in self._waiting})
        self._numbers = itertools.count()
        self._waiting: dict[Place, _Ticket] = {}  # any other ticket in the heaps is void
        self._waiting_for = Index[ResourceId | str, Place]()  # by resource, and by lane
        self._line: list[_Ticket] = []  # a heap
        # A heap for each lane, of the tickets that found it busy. While it is free, a lower one of it is in the line.
        self._aside: dict[str, list[_Ticket]] = {}
        self._running: dict[str, list[Place]] = {}  # by lane
        self._callers = 0
        self._ageing: asyncio.Task[None] | None = None

    @contextlib.asynccontextmanager
    async def place(self, resource: ResourceId, *, last: bool = False) -> AsyncIterator[Place]:
        """Wait for a place, and have it."""
        mine = Place(resource, last)
        self._rank(mine, next(self._numbers))
        self._waiting_for.put(mine, (resource, lane := _lane(resource)))
        try:
            self._begin_next()
            if self._waiting and (self._ageing is None or self._ageing.done()):
                self._ageing = asyncio.create_task(self._age())
            await mine.begun.wait()
            yield mine
        finally:
            self._end_wait(mine)
            if mine.begun.is_set():
                self._running[lane].remove(mine)
                if not self._running[lane]:
                    del self._running[lane]
                self._call_back(lane)
                self._begin_next()

    @contextlib.contextmanager
    def behind_caller(self) -> Iterator[None]:
        """Run only one release at a time while a caller asks for a lease."""
        self._callers += 1
        try:
            yield
        finally:
            self._callers -= 1

    def wanted(self, resource: ResourceId) -> bool:
        """Tell whether a release in the lane of this resource waits for its first try."""
        return any(not each.last for each in self._waiting_for.of(_lane(resource)))

    def _rank(self, place: Place, number: int) -> None:
        ordinary = not self._awaited(place.resource)
        ticket = _Ticket(ordinary, ordinary and place.last, number, place)
        if ticket != self._waiting.get(place):
            self._waiting[place] = ticket
            heappush(self._line, ticket)

    def _end_wait(self, place: Place) -> None:
        self._waiting.pop(place, None)
        self._waiting_for.drop(place)

    def _call_back(self, lane: str) -> None:
        """Put the lowest ticket that stands aside for this lane into the line again."""
        if aside := self._aside.get(lane):
            heappush(self._line, heappop(aside))
            if not aside:
                del self._aside[lane]

    def _room(self, resource: ResourceId) -> int:
        """Count how many releases may begin in a lane. Slow volumes only take room from their neighbours."""
        running = self._running.get(_lane(resource), ())
        most = MOST_VOLUMES if is_volume(resource) else 1
        return 0 if any(each.left_s > 0 for each in running) else most - len(running)

    def _first(self) -> _Ticket | None:
        """Bring the lowest ticket whose lane is free to the head of the line."""
        while self._line:
            ticket = self._line[0]
            lane = _lane(ticket.place.resource)
            if not self._room(ticket.place.resource):
                heappush(self._aside.setdefault(lane, []), heappop(self._line))
            elif ticket is self._waiting.get(ticket.place):
                return ticket
            else:
                heappop(self._line)
                self._call_back(lane)
        return None

    def _begin_next(self) -> None:
        for resource in self._changed():
            for place in self._waiting_for.of(resource):
                self._rank(place, self._waiting[place].number)
        places = 1 if self._callers else AT_ONCE
        while first := self._first():
            taken = sum(any(each.left_s > 0 for each in running) for running in self._running.values())
            if taken >= (places if first.ordinary else 2 * AT_ONCE):
                return
            resource = heappop(self._line).place.resource
            room, lane = self._room(resource), _lane(resource)
            behind = map(self._waiting.__getitem__, self._waiting_for.of(lane)) if room > 1 else [first]
            for ticket in nsmallest(room, behind):
                self._end_wait(ticket.place)
                self._running.setdefault(lane, []).append(ticket.place)
                ticket.place.begun.set()

    async def _age(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            due_s = loop.time() + _STEP_S
            await asyncio.sleep(_STEP_S)
            share = 1.0 if loop.time() - due_s < _CALM_S else _BUSY_SHARE
            for lane, running in self._running.items():
                for place in running:
                    place.left_s -= share * _STEP_S
                self._call_back(lane)
            self._begin_next()
