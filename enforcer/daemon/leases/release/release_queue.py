# SPDX-License-Identifier: GPL-2.0-or-later
"""Limits concurrent releases, so that a burst of umounts starves neither the loop nor the store.

Each LUN has two lanes. In one of them, its volumes start together, and count as one release. The other lane has one
release at a time. A release that waits for a dead disk runs on, but gives its slot to the next. On a busy node every
release is slow, and more of them would only be slower. So only time in which the loop is calm counts fully.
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
from enforcer.util.index import GroupIndex

MAX_CONCURRENT = 4  # as many again may run that another node waits for
MAX_VOLUMES = 50  # in one lane
_SLOT_S = 0.5
_STEP_S = 0.1
_CALM_S = 0.02  # a loop that wakes up later has other work
_BUSY_SHARE = 0.05  # so much of a busy step counts, or dead disks would keep their places on a node that is always busy


@dataclass(eq=False, slots=True)
class ReleaseSlot:
    """The slot of one release. ``low_priority``: it has failed before, or releases no lease."""

    resource: ResourceId
    low_priority: bool
    left_s: float = _SLOT_S  # until it no longer counts as running
    started: asyncio.Event = field(default_factory=asyncio.Event)


def _lane(resource: ResourceId) -> str:
    return resource.lun + "/" * is_volume(resource)


class _Ticket(NamedTuple):
    """The rank of a release that waits. The lowest begins first."""

    ordinary: bool  # no other node waits for it
    low_priority: bool
    number: int
    slot: ReleaseSlot


class ReleaseQueue:
    """Priority queue of releases, for one event loop.

    ``awaited(resource)``: another node waits for that lease. ``changed()`` names the resources for which that may have
    changed since its last call. Without it, the queue asks about all that wait, at each step.
    """

    def __init__(
        self, awaited: Callable[[ResourceId], bool], changed: Callable[[], Iterable[ResourceId]] | None = None
    ) -> None:
        self._awaited = awaited
        self._changed = changed or (lambda: {slot.resource for slot in self._waiting})
        self._numbers = itertools.count()
        self._waiting: dict[ReleaseSlot, _Ticket] = {}  # any other ticket in the heaps is void
        self._waiting_for = GroupIndex[ResourceId | str, ReleaseSlot]()  # by resource, and by lane
        self._heap: list[_Ticket] = []  # a heap
        # A heap for each lane, of the tickets that found it busy. While it is free, a lower one of it is in the line.
        self._deferred: dict[str, list[_Ticket]] = {}
        self._running: dict[str, list[ReleaseSlot]] = {}  # by lane
        self._callers = 0
        self._ageing: asyncio.Task[None] | None = None

    @contextlib.asynccontextmanager
    async def slot(self, resource: ResourceId, *, low_priority: bool = False) -> AsyncIterator[ReleaseSlot]:
        """Wait for a slot, and hold it."""
        mine = ReleaseSlot(resource, low_priority)
        self._rank(mine, next(self._numbers))
        self._waiting_for.put(mine, (resource, lane := _lane(resource)))
        try:
            self._start_next()
            if self._waiting and (self._ageing is None or self._ageing.done()):
                self._ageing = asyncio.create_task(self._age())
            await mine.started.wait()
            yield mine
        finally:
            self._end_wait(mine)
            if mine.started.is_set():
                self._running[lane].remove(mine)
                if not self._running[lane]:
                    del self._running[lane]
                self._requeue_deferred(lane)
                self._start_next()

    @contextlib.contextmanager
    def throttled(self) -> Iterator[None]:
        """Run only one release at a time while a caller asks for a lease."""
        self._callers += 1
        try:
            yield
        finally:
            self._callers -= 1

    def has_waiters(self, resource: ResourceId) -> bool:
        """Return True if a release in the lane of this resource waits for its first try."""
        return any(not each.low_priority for each in self._waiting_for.items_in(_lane(resource)))

    def _rank(self, slot: ReleaseSlot, number: int) -> None:
        ordinary = not self._awaited(slot.resource)
        ticket = _Ticket(ordinary, ordinary and slot.low_priority, number, slot)
        if ticket != self._waiting.get(slot):
            self._waiting[slot] = ticket
            heappush(self._heap, ticket)

    def _end_wait(self, slot: ReleaseSlot) -> None:
        self._waiting.pop(slot, None)
        self._waiting_for.drop(slot)

    def _requeue_deferred(self, lane: str) -> None:
        """Move the lowest deferred ticket of this lane back into the main heap."""
        if deferred := self._deferred.get(lane):
            heappush(self._heap, heappop(deferred))
            if not deferred:
                del self._deferred[lane]

    def _free_slots(self, resource: ResourceId) -> int:
        """Count the releases that may start in a lane.

        Slow volumes only take slots from their neighbours.
        """
        running = self._running.get(_lane(resource), ())
        limit = MAX_VOLUMES if is_volume(resource) else 1
        return 0 if any(each.left_s > 0 for each in running) else limit - len(running)

    def _next_ticket(self) -> _Ticket | None:
        """Bring the lowest ticket whose lane is free to the top of the heap, and return it."""
        while self._heap:
            ticket = self._heap[0]
            lane = _lane(ticket.slot.resource)
            if not self._free_slots(ticket.slot.resource):
                heappush(self._deferred.setdefault(lane, []), heappop(self._heap))
            elif ticket is self._waiting.get(ticket.slot):
                return ticket
            else:
                heappop(self._heap)
                self._requeue_deferred(lane)
        return None

    def _start_next(self) -> None:
        for resource in self._changed():
            for slot in self._waiting_for.items_in(resource):
                self._rank(slot, self._waiting[slot].number)
        max_running = 1 if self._callers else MAX_CONCURRENT
        while first := self._next_ticket():
            taken = sum(any(each.left_s > 0 for each in running) for running in self._running.values())
            if taken >= (max_running if first.ordinary else 2 * MAX_CONCURRENT):
                return
            resource = heappop(self._heap).slot.resource
            free, lane = self._free_slots(resource), _lane(resource)
            behind = map(self._waiting.__getitem__, self._waiting_for.items_in(lane)) if free > 1 else [first]
            for ticket in nsmallest(free, behind):
                self._end_wait(ticket.slot)
                self._running.setdefault(lane, []).append(ticket.slot)
                ticket.slot.started.set()

    async def _age(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            due_s = loop.time() + _STEP_S
            await asyncio.sleep(_STEP_S)
            share = 1.0 if loop.time() - due_s < _CALM_S else _BUSY_SHARE
            for lane, running in self._running.items():
                for slot in running:
                    slot.left_s -= share * _STEP_S
                self._requeue_deferred(lane)
            self._start_next()
