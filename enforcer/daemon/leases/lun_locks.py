# SPDX-License-Identifier: GPL-2.0-or-later
"""What is done about one LUN is done one after the other, and a wait for one's turn is part of one's budget.

While the store is silent the first in the queue uses up its budget, and all behind it would run into their deadline
with no reason to give. So who comes to its turn with little left is denied for the reason that came while it waited.

Each logical volume has a turn of its own, which comes before that of its LUN. Work that concerns only the volume needs
no other, so a slow one holds up no neighbour.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from enforcer.model import request_clock
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume
from enforcer.model.lease import Claim, Denied, Granted, Standing
from enforcer.model.steps import Steps
from enforcer.stores.interface import LeaseStore

LAST_TRY_S = 3.0  # with less left there is no point in asking a store that has just been silent
_SILENCE_NS = 60 * 10**9  # a silence only answers callers who came before it, and none waits so long
_OTHER_WORK = "other work on the same disk"
_BEHIND = "its turn after {}"


@dataclass(slots=True, eq=False)
class _Turn:
    """One turn on a LUN. It leads to the later ones, so whoever has waited can tell for whom."""

    work: str
    steps: Steps | None  # if it is a request's
    began_ns: int
    next: _Turn | None = None


@dataclass(frozen=True, slots=True)
class _Ahead:
    """Names the longest of the turns for which a request has waited."""

    first: _Turn
    waiter: Steps | None
    now_ns: Callable[[], int]

    def __str__(self) -> str:
        return self._words("request {}")

    def unnumbered(self) -> str:
        return self._words("another request")

    def _words(self, request: str) -> str:
        took_ns: dict[_Turn, int] = {}
        turn: _Turn | None = self.first
        while turn is not None and (turn is self.first or turn.steps is not self.waiter):
            took_ns[turn] = (turn.next.began_ns if turn.next else self.now_ns()) - turn.began_ns
            turn = turn.next
        longest = max(took_ns, key=took_ns.__getitem__)
        if longest.steps is None:
            return longest.work
        return f"{request.format(longest.steps.number)}, which waited for {longest.steps.longest(but=_BEHIND).step}"


class Turns:
    """Locks by volume and by LUN, each kind taken in the order of the names. ``now_ns``: boot clock."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.now_ns = now_ns
        self._locks: dict[str, asyncio.Lock] = {}
        self._last: dict[str, _Turn] = {}
        self._waiting = Counter[str]()
        self._silences: dict[str, tuple[int, Denied]] = {}  # LUN -> when the store last knew nothing of it, and why

    def of(self, resources: Collection[ResourceId], work: str = _OTHER_WORK) -> AbstractAsyncContextManager[None]:
        """Have the turn on every volume and LUN of ``resources``. ``work`` names it to those who wait."""
        return self._of([*_volumes(resources), *_luns(resources)], work)

    def of_volumes(
        self, resources: Collection[ResourceId], work: str = _OTHER_WORK
    ) -> AbstractAsyncContextManager[None]:
        """Do the same for the volumes alone."""
        return self._of(_volumes(resources), work)

    def of_luns(self, resources: Collection[ResourceId], work: str = _OTHER_WORK) -> AbstractAsyncContextManager[None]:
        """Do the same for the LUNs alone, with the turn on the volumes."""
        return self._of(_luns(resources), work)

    @contextlib.asynccontextmanager
    async def _of(self, names: list[str], work: str) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            for name in names:
                lock = self._locks.setdefault(name, asyncio.Lock())
                stack.callback(self._forget_if_idle, name)
                steps = request_clock.own_steps()
                wait = stack.enter_async_context(lock)
                if queued := lock.locked() or self._waiting[name]:
                    wait = request_clock.during((_BEHIND, _Ahead(self._last[name], steps, self.now_ns)), wait)
                self._waiting[name] += 1
                try:
                    await wait
                finally:
                    self._waiting[name] -= 1
                turn = _Turn(work, steps, self.now_ns())
                if queued:
                    self._last[name].next = turn
                self._last[name] = turn
            yield

    def _forget_if_idle(self, name: str) -> None:
        if name in self._locks and not self._locks[name].locked() and not self._waiting[name]:
            del self._locks[name], self._waiting[name]
            self._last.pop(name, None)

    def wanted(self, resource: ResourceId) -> bool:
        """Tell whether somebody waits for the turn on this volume, or else on this LUN."""
        return any(self._waiting[name] for name in (_volumes([resource]) if is_volume(resource) else [resource.lun]))

    def taken(self, lun: str) -> bool:
        """Tell whether somebody has the turn on this LUN."""
        return lun in self._locks

    async def ask(
        self,
        store: LeaseStore,
        claims: frozenset[Claim],
        facts: Mapping[str, str],
        *,
        asked_ns: int,
        left_s: float,
    ) -> Granted | Denied:
        """Whose turn it is asks the store. ``asked_ns``: when the caller came; ``left_s`` of its budget, in seconds."""
        luns = {claim.resource.lun for claim in claims}
        for when_ns, denied in (self._silences[lun] for lun in sorted(luns & self._silences.keys())):
            if left_s < LAST_TRY_S and when_ns > asked_ns:
                return denied
        outcome = await store.acquire(claims, facts, budget_s=max(0.0, left_s))
        if isinstance(outcome, Denied) and outcome.standing is Standing.UNKNOWN:
            old_ns = self.now_ns() - _SILENCE_NS
            self._silences = {lun: each for lun, each in self._silences.items() if each[0] > old_ns}
            self._silences.update((lun, (self.now_ns(), outcome)) for lun in luns)
        return outcome


def _volumes(resources: Collection[ResourceId]) -> list[str]:
    """Name the outermost volume that each resource is, or lies in."""
    return sorted({str(volume) for each in resources if (volume := next(filter(is_volume, each.wholes()), None))})


def _luns(resources: Collection[ResourceId]) -> list[str]:
    return sorted({each.lun for each in resources})
