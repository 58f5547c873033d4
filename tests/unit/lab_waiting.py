# SPDX-License-Identifier: GPL-2.0-or-later
"""How tests wait: until something has happened, however busy the machine is, and never for a time to pass.

``LONG_S`` is met only where something is broken. A test that wants a limit to be met lets the loop's clock jump.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

LONG_S = 60.0
T = TypeVar("T")
HANG_S = 2 * LONG_S  # what hangs does so for longer than anybody who is not held up by it


def wait_for(true: Callable[[], object]) -> None:
    """Until it is true, of what threads and processes do."""
    end = time.monotonic() + LONG_S
    while not true():
        assert time.monotonic() < end, "it did not come true"
        time.sleep(0.002)


async def until(true: Callable[[], object]) -> None:
    """Until it is true, while the loop goes on."""
    end = time.monotonic() + LONG_S
    while not true():
        assert time.monotonic() < end, "it did not come true"
        await asyncio.sleep(0.002)


class JumpingClock:
    """A loop's clock, and how far it has jumped ahead."""

    def __init__(self, real: Callable[[], float]) -> None:
        self.real, self.ahead_s = real, 0.0

    def __call__(self) -> float:
        return self.real() + self.ahead_s


class _HandOvers:
    """A loop's ``run_in_executor``, and the work that has not come back from it."""

    def __init__(self, real: Callable[..., asyncio.Future[Any]]) -> None:
        self._real = real
        self._threads: dict[asyncio.Future[Any], list[int]] = {}  # empty until the work has begun

    def __call__(self, executor: object, work: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
        def noted() -> T:
            thread.append(threading.get_ident())
            return work(*arguments)

        thread = list[int]()
        answer = self._real(executor, noted)
        self._threads[answer] = thread
        answer.add_done_callback(self._threads.pop)
        return answer

    def all_hang(self) -> bool:
        return all(thread and _hangs(thread[0]) for thread in self._threads.values())


def _hangs(thread: int) -> bool:
    """Tell whether a thread waits for an event that is not set, with a limit that no test reaches."""
    frame = sys._current_frames().get(thread)
    while frame and frame.f_code is not threading.Event.wait.__code__:
        frame = frame.f_back
    return bool(frame and (frame.f_locals["timeout"] or 0) >= LONG_S and not frame.f_locals["self"].is_set())


def pass_s(seconds: float) -> None:
    """The clock of the running loop jumps: every limit of it that is reached by then is over.

    Who has taken ``loop.time`` before the first jump does not see it: then let 0 seconds pass at the beginning.
    """
    loop: Any = asyncio.get_running_loop()
    if not isinstance(loop.time, JumpingClock):
        loop.time = JumpingClock(loop.time)
        loop.run_in_executor = loop.hand_overs = _HandOvers(loop.run_in_executor)
    loop.time.ahead_s += seconds


async def at_rest() -> None:
    """Wait until only time can move the loop on. A jump before that would make a healthy thread seem to hang.

    It knows of the work that was handed to threads since the first :func:`pass_s`.
    """
    pass_s(0)
    loop: Any = asyncio.get_running_loop()
    await asyncio.sleep(0.002)
    await until(lambda: not loop._ready and loop.hand_overs.all_hang())


async def pass_until(true: Callable[[], object], step_s: float) -> None:
    """Let the clock jump in such steps until it is true, each time that the loop is at rest."""
    end = time.monotonic() + LONG_S
    await at_rest()
    while not true():
        assert time.monotonic() < end, "it did not come true"
        pass_s(step_s)
        await at_rest()


async def in_vain(work: Coroutine[Any, Any, T], hangs: Callable[[], object]) -> T:
    """What comes of work that hangs: as soon as ``hangs()`` is true, every limit is reached."""
    pass_s(0)
    task = asyncio.ensure_future(work)
    await until(lambda: task.done() or hangs())
    await pass_until(task.done, LONG_S)
    return task.result()
