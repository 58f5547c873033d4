# SPDX-License-Identifier: GPL-2.0-or-later
"""Ask several disks, paths or servers concurrently, on the clock of the request.

No task outlives its call.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from enforcer.model import request_clock

_T = TypeVar("_T")
_FIRST = asyncio.FIRST_COMPLETED


async def all_answers(coroutines: Iterable[Coroutine[Any, Any, _T]]) -> list[_T]:
    """Wait for all answers. The first error cancels the other coroutines, and is raised."""
    async with _run_and_cancel(coroutines) as tasks:
        return await asyncio.gather(*tasks)


async def prompt_answers(coroutines: Iterable[Coroutine[Any, Any, _T]], others_s: float) -> list[_T | OSError]:
    """Wait for one answer, and leave out those that are much slower.

    Each coroutine must have a timeout of its own.

    The others get ``others_s`` from the start, and at least a quarter of it after the first answer. An OSError stands
    for each answer that is missing.
    """
    clock = asyncio.get_running_loop().time
    end_s = clock() + others_s
    async with _run_and_cancel(coroutines) as tasks:
        waiting = set(tasks)
        while waiting and not any(task.done() and task.exception() is None for task in tasks):
            _, waiting = await asyncio.wait(waiting, return_when=_FIRST)
        if waiting:
            await asyncio.wait(waiting, timeout=max(end_s - clock(), others_s / 4))
        return [_answer_of(task) for task in tasks]


async def first_answer(
    asks: Sequence[Callable[[], Coroutine[Any, Any, _T]]], next_s: float, can_try_next: Callable[[BaseException], bool]
) -> _T:
    """Ask one after the other, and return the first answer.

    After ``next_s``, the next is asked beside a slow one. ``can_try_next(error)`` returns True if another one may still
    answer. If none does, the last error is raised.
    """
    clock = asyncio.get_running_loop().time
    unasked = list(asks)
    waiting = set[asyncio.Task[_T]]()
    next_at_s = 0.0
    async with _run_and_cancel(list[Coroutine[Any, Any, _T]]()) as tasks:
        while True:
            if unasked and (not tasks or tasks[-1].done() or clock() >= next_at_s):
                tasks.append(request_clock.start(unasked.pop(0)()))
                waiting.add(tasks[-1])
                next_at_s = clock() + next_s
            within_s = next_at_s - clock() if unasked else None
            done, waiting = await asyncio.wait(waiting, timeout=within_s, return_when=_FIRST)
            for task in sorted(done, key=lambda task: task.exception() is not None):
                error = task.exception()
                if error is None or not can_try_next(error):
                    return task.result()
            if not waiting and not unasked:
                return done.pop().result()


def _answer_of(task: asyncio.Task[_T]) -> _T | OSError:
    try:
        return task.result() if task.done() else TimeoutError()
    except OSError as error:
        return error


@contextlib.asynccontextmanager
async def _run_and_cancel(coroutines: Iterable[Coroutine[Any, Any, _T]]) -> AsyncIterator[list[asyncio.Task[_T]]]:
    """Start the coroutines as tasks, and cancel all tasks of the list afterwards."""
    tasks = [request_clock.start(work) for work in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
