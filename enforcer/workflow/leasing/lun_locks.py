# SPDX-License-Identifier: GPL-2.0-or-later
"""What is done about one LUN is done one after the other, and a wait for one's turn is part of one's budget.

While the store is silent the first in the queue uses up its budget, and all behind it would run into their deadline
with no reason to give. So who comes to its turn with little left is denied for the reason that came while it waited.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from dataclasses import dataclass

from enforcer.cluster.store import LeaseStore
from enforcer.model import request_clock
from enforcer.model.lease import Claim, Denied, Granted, Standing
from enforcer.model.resource import ResourceId
from enforcer.model.steps import Steps

LAST_TRY_S = 3.0  # with less left there is no point in asking a store that has just been silent
_SILENCE_NS = 60 * 10**9  # a silence only answers callers who came before it, and none waits so long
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
    """Locks by LUN, taken in the order of the names. ``now_ns``: boot clock."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.now_ns = now_ns
        self._locks: dict[str, asyncio.Lock] = {}
        self._last: dict[str, _Turn] = {}
        self._waiting = Counter[str]()
        self._silences: dict[str, tuple[int, Denied]] = {}  # LUN -> when the store last knew nothing of it, and why

    @contextlib.asynccontextmanager
    async def of(
        self, resources: Collection[ResourceId], work: str = "other work on the same disk"
    ) -> AsyncIterator[None]:
        """Wait for the turn on every LUN of ``resources``, and have it. ``work`` names it to those who wait."""
        async with contextlib.AsyncExitStack() as stack:
            for lun in sorted({r.lun for r in resources}):
                lock = self._locks.setdefault(lun, asyncio.Lock())
                stack.callback(self._forget_if_idle, lun)
                steps = request_clock.own_steps()
                wait = stack.enter_async_context(lock)
                if queued := lock.locked() or self._waiting[lun]:
                    wait = request_clock.during((_BEHIND, _Ahead(self._last[lun], steps, self.now_ns)), wait)
                self._waiting[lun] += 1
                try:
                    await wait
                finally:
                    self._waiting[lun] -= 1
                turn = _Turn(work, steps, self.now_ns())
                if queued:
                    self._last[lun].next = turn
                self._last[lun] = turn
            yield

    def _forget_if_idle(self, lun: str) -> None:
        if lun in self._locks and not self._locks[lun].locked() and not self._waiting[lun]:
            del self._locks[lun], self._waiting[lun]
            self._last.pop(lun, None)

    def wanted(self, lun: str) -> bool:
        """Tell whether somebody waits for the turn on this LUN."""
        return self._waiting[lun] > 0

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
