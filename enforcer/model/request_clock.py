# SPDX-License-Identifier: GPL-2.0-or-later
"""One clock for each request: each of its waits gets what is left of the caller's deadline.

Code that waits has a limit of its own, and asks :func:`wait_s` for the real one. The clock belongs to the task that
judges the request. Other tasks do not inherit it, so background work and shared work keep their own limits. A context
variable would leak into them.

The clock also carries the request's steps, so that code can name its wait without knowing the request.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

if TYPE_CHECKING:
    from enforcer.model.steps import RequestSteps, Step

_T = TypeVar("_T")


class _Clock(NamedTuple):
    end_s: float  # on the loop's clock
    at_end: contextlib.ExitStack
    steps: RequestSteps | None


_CLOCKS: dict[asyncio.Task[Any] | None, _Clock] = {}


def remaining_s() -> float:
    """Return how long the caller of this task can still wait; 0 if the task has no caller."""
    clock = _CLOCKS.get(asyncio.current_task())
    return max(0.0, clock.end_s - asyncio.get_running_loop().time()) if clock else 0.0


def has_caller() -> bool:
    """Return True if this task works for a caller, even if that one can wait no longer."""
    return asyncio.current_task() in _CLOCKS


def wait_s(own_s: float) -> float:
    """Extend a timeout to the time that the caller has left.

    The code that started the clock ends a longer wait.
    """
    return max(own_s, remaining_s())


@contextlib.contextmanager
def running(for_s: float, steps: RequestSteps | None = None) -> Iterator[None]:
    """Give all waits of this task ``for_s`` seconds from now. Without ``steps``, it keeps its own."""
    task = asyncio.current_task()
    before = _CLOCKS.get(task)
    if steps is None and before is not None:
        steps = before.steps
    with contextlib.ExitStack() as stack:
        _CLOCKS[task] = _Clock(asyncio.get_running_loop().time() + for_s, stack, steps)
        try:
            yield
        finally:
            if before is None:
                del _CLOCKS[task]
            else:
                _CLOCKS[task] = before


def own_timeouts() -> contextlib.AbstractContextManager[None]:
    """Let the waits inside keep their own timeouts.

    Give the reason at the call: as a rule, the request goes on without their answer.
    """
    return running(0.0)


def at_end(callback: Callable[[], object]) -> None:
    """Call back when the clock of this task stops. Without a clock, nothing is called."""
    if clock := _CLOCKS.get(asyncio.current_task()):
        clock.at_end.callback(callback)


def start(work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
    """Start a task on the clock of this one. It must be ended before the clock stops."""
    task = asyncio.create_task(work)
    if clock := _CLOCKS.get(asyncio.current_task()):
        _CLOCKS[task] = clock
        task.add_done_callback(_CLOCKS.pop)
        if clock.steps is not None:
            task.add_done_callback(clock.steps.begin)
    return task


def current_steps() -> RequestSteps | None:
    """Return the steps of the request that this task works for, if any."""
    clock = _CLOCKS.get(asyncio.current_task())
    return clock.steps if clock else None


def step(next_step: Step) -> None:
    """Name what this task waits for until its next step."""
    task = asyncio.current_task()
    if (clock := _CLOCKS.get(task)) and clock.steps:
        clock.steps.begin(task, next_step)


async def during(inner: Step, work: Awaitable[_T]) -> _T:
    """Name one wait inside a step. The outer step goes on afterwards."""
    task = asyncio.current_task()
    clock = _CLOCKS.get(task)
    if clock is None or clock.steps is None:
        return await work
    outer = clock.steps.begin(task, inner)
    try:
        return await work
    finally:
        clock.steps.begin(task, outer)
