# SPDX-License-Identifier: GPL-2.0-or-later
"""Serializes operations per LUN, and asks the store for a grant under that lock (:meth:`LunLocks.ask_store`).

The wait for a lock counts against the caller's time budget. While the store is silent, the first in the queue uses up
its budget, and all behind it would reach their deadline with no reason to give. So a caller that gets the lock with
little time left is denied with the reason that came while it waited.

Each logical volume has a lock of its own, which is taken before that of its LUN. Work that concerns only the volume
needs no other, so a slow volume delays no neighbour.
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
from enforcer.model.lease import Claim, Denied, Granted, LeaseStatus
from enforcer.model.steps import RequestSteps
from enforcer.stores.interface import LeaseStore

LAST_TRY_S = 3.0  # with less left there is no point in asking a store that has just been silent
_SILENCE_NS = 60 * 10**9  # a silence only answers callers who came before it, and none waits so long
_OTHER_WORK = "other work on the same disk"
_BEHIND = "its turn after {}"


@dataclass(slots=True, eq=False)
class _LockPeriod:
    """One period in which a lock is held.

    It links to the later ones, so a waiter can find out whom it waited for.
    """

    work: str
    steps: RequestSteps | None  # if it is a request's
    began_ns: int
    next: _LockPeriod | None = None


@dataclass(frozen=True, slots=True)
class _LockWaitDescription:
    """Describes the longest of the lock holders for which a request has waited."""

    first: _LockPeriod
    waiter: RequestSteps | None
    now_ns: Callable[[], int]

    def __str__(self) -> str:
        return self._format("request {}")

    def unnumbered(self) -> str:
        return self._format("another request")

    def _format(self, request: str) -> str:
        took_ns: dict[_LockPeriod, int] = {}
        period: _LockPeriod | None = self.first
        while period is not None and (period is self.first or period.steps is not self.waiter):
            took_ns[period] = (period.next.began_ns if period.next else self.now_ns()) - period.began_ns
            period = period.next
        longest = max(took_ns, key=took_ns.__getitem__)
        if longest.steps is None:
            return longest.work
        return f"{request.format(longest.steps.number)}, which waited for {longest.steps.longest(exclude=_BEHIND).step}"


class LunLocks:
    """Serialize operations per volume and per LUN.

    Each kind of lock is taken in the order of the names. ``now_ns``: boot clock.
    """

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.now_ns = now_ns
        self._locks: dict[str, asyncio.Lock] = {}
        self._last: dict[str, _LockPeriod] = {}
        self._waiting = Counter[str]()
        self._silences: dict[str, tuple[int, Denied]] = {}  # LUN -> when the store last knew nothing of it, and why

    def lock(self, resources: Collection[ResourceId], work: str = _OTHER_WORK) -> AbstractAsyncContextManager[None]:
        """Lock every volume and LUN of ``resources``. ``work`` describes the holder to those that wait."""
        return self._lock_names([*_volumes(resources), *_luns(resources)], work)

    def lock_volumes(
        self, resources: Collection[ResourceId], work: str = _OTHER_WORK
    ) -> AbstractAsyncContextManager[None]:
        """Lock only the volumes of ``resources``."""
        return self._lock_names(_volumes(resources), work)

    def lock_luns(
        self, resources: Collection[ResourceId], work: str = _OTHER_WORK
    ) -> AbstractAsyncContextManager[None]:
        """Lock only the LUNs of ``resources``. The caller holds the locks of the volumes."""
        return self._lock_names(_luns(resources), work)

    @contextlib.asynccontextmanager
    async def _lock_names(self, names: list[str], work: str) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            for name in names:
                lock = self._locks.setdefault(name, asyncio.Lock())
                stack.callback(self._forget_if_idle, name)
                steps = request_clock.current_steps()
                wait = stack.enter_async_context(lock)
                if queued := lock.locked() or self._waiting[name]:
                    wait = request_clock.during(
                        (_BEHIND, _LockWaitDescription(self._last[name], steps, self.now_ns)), wait
                    )
                self._waiting[name] += 1
                try:
                    await wait
                finally:
                    self._waiting[name] -= 1
                period = _LockPeriod(work, steps, self.now_ns())
                if queued:
                    self._last[name].next = period
                self._last[name] = period
            yield

    def _forget_if_idle(self, name: str) -> None:
        if name in self._locks and not self._locks[name].locked() and not self._waiting[name]:
            del self._locks[name], self._waiting[name]
            self._last.pop(name, None)

    def has_waiters(self, resource: ResourceId) -> bool:
        """Return True if a task waits for the lock of this volume, or else of this LUN."""
        return any(self._waiting[name] for name in (_volumes([resource]) if is_volume(resource) else [resource.lun]))

    def is_locked(self, lun: str) -> bool:
        """Return True if a task holds the lock of this LUN."""
        return lun in self._locks

    async def ask_store(
        self,
        store: LeaseStore,
        claims: frozenset[Claim],
        facts: Mapping[str, str],
        *,
        asked_ns: int,
        left_s: float,
    ) -> Granted | Denied:
        """Request leases from the store, with the lock held.

        ``asked_ns``: when the caller came. ``left_s``: the rest of its budget, in seconds.
        """
        luns = {claim.resource.lun for claim in claims}
        for when_ns, denied in (self._silences[lun] for lun in sorted(luns & self._silences.keys())):
            if left_s < LAST_TRY_S and when_ns > asked_ns:
                return denied
        outcome = await store.acquire(claims, facts, budget_s=max(0.0, left_s))
        if isinstance(outcome, Denied) and outcome.status is LeaseStatus.UNKNOWN:
            old_ns = self.now_ns() - _SILENCE_NS
            self._silences = {lun: each for lun, each in self._silences.items() if each[0] > old_ns}
            self._silences.update((lun, (self.now_ns(), outcome)) for lun in luns)
        return outcome


def _volumes(resources: Collection[ResourceId]) -> list[str]:
    """Name the outermost volume that each resource is, or lies in."""
    return sorted(
        {str(volume) for each in resources if (volume := next(filter(is_volume, each.with_ancestors()), None))}
    )


def _luns(resources: Collection[ResourceId]) -> list[str]:
    return sorted({each.lun for each in resources})
