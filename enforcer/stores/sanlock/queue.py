# SPDX-License-Identifier: GPL-2.0-or-later
"""The queue of this node's reads of the records and of its steps. They reach the disk one by one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from enforcer.stores.sanlock.area import NotWritten, WrongLeader
from enforcer.stores.sanlock.changes import RecordChange, apply_changes, batch_with
from enforcer.stores.sanlock.lock import timeout_error
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.stores.sanlock.snapshot import SanlockSnapshot

log = logging.getLogger(__name__)
T = TypeVar("T")
TRIES = 3  # of a step that finds a wrong leader: one for that leader, and one for a number that is given again
# The records to write, and the time by which that must begin.
StepPlan = Callable[[SanlockSnapshot], tuple[SanlockRecords, float]]
# With the end of the wait for the lease, and always_writes.
TryStep = Callable[[StepPlan, float, bool], Awaitable[None]]


class StepQueue:
    """Serializes reads and steps, and lets callers share them.

    Callers share a read that began after they had asked. One that has failed serves nobody else. The caller that has
    the lock for a step also writes the changes that waited behind it by then, as far as they may share one.
    """

    def __init__(self, try_step: TryStep) -> None:
        self._try_step = try_step
        self._waiting: list[RecordChange[Any]] = []
        self._lock = asyncio.Lock()
        self._read_count = 0  # counts the reads
        self._last: SanlockSnapshot | None = None  # of the last read, unless a step has followed it

    async def shared_read(
        self, read: Callable[[], Awaitable[SanlockSnapshot | None]], end_s: float
    ) -> SanlockSnapshot | None:
        """Wait for a read that begins now or later. Raises StoreUnavailable."""
        begun = self._read_count
        async with self._lock:
            if asyncio.get_running_loop().time() >= end_s:  # after a stall, the callers that have gone come first
                raise timeout_error("an earlier access to the disk took too long")
            if self._last is None or self._read_count == begun:
                self._read_count += 1
                self._last = None
                self._last = await read()
            return self._last

    async def submit(self, change: RecordChange[T]) -> T:
        """Wait until a step has made this change. The callers behind it see what it has written."""
        self._waiting.append(change)
        try:
            async with self._lock:
                if not change.is_served:
                    self._last = None
                    await self._serve(change)
        finally:
            self._waiting.remove(change)
        if change.error:
            raise change.error
        assert change.answer is not None
        return change.answer[0]

    async def _serve(self, first: RecordChange[Any]) -> None:
        """Take a step. If it fails unwritten, the others keep their places: its reason may not hold for them."""
        answers: dict[RecordChange[Any], object] = {}
        asked: set[RecordChange[Any]] = set()  # those that waited when the try began; its read is too old for others
        alone = False

        def plan(now: SanlockSnapshot) -> tuple[SanlockRecords, float]:
            nonlocal answers
            behind = (each for each in self._waiting if each in asked and not each.is_served)
            others = [] if alone else batch_with(first, behind, asyncio.get_running_loop().time())
            answers, records = apply_changes([first, *others], now)
            return records, min(each.end_s for each in answers)

        for tries_left in reversed(range(TRIES)):
            answers, asked = {}, {*self._waiting} - {first}
            try:
                await self._try_step(plan, first.end_s, first.always_writes)
                break
            except NotWritten as error:
                is_shared = len(answers) > 1
                if not tries_left or not (is_shared or isinstance(error, WrongLeader)):
                    raise
                alone |= not isinstance(error, WrongLeader)  # without the others, it may fit and be in time
                log.info("a step begins again: %s", error)
            except Exception as error:
                for change in answers:
                    change.error = error  # it may have been written, so it must not be made again
                raise
        for change, answer in answers.items():
            change.answer = (answer,)
