# SPDX-License-Identifier: GPL-2.0-or-later
"""Virtual time, and the processes and threads that live in it. It knows nothing of the product.

Every thread is a greenlet, and runs until it waits. One heap says who goes on next, so a seed fixes the whole order.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from greenlet import getcurrent, greenlet

TURN_S = 0.0001  # the mean time until a thread that can run does


class _World:
    """The state of one run. Each run is forked, so one object is enough."""

    thread: Thread  # the one that runs, or ran last

    def __init__(self) -> None:
        self.now = 0.0
        self.seed = 0
        self.numbers = itertools.count(1)
        self.trace: list[str] = []
        self.complaints: dict[str, str] = {}  # the first of each judge
        self.processes: list[Process] = []  # dead ones too: collecting one would run its finally blocks
        self.main = getcurrent()
        self._due: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []

    def dice(self, name: str) -> random.Random:
        """Give each part its own dice, so that a shorter plan changes little else."""
        return random.Random(f"{self.seed} {name}")

    def after(self, delay_s: float, call: Callable[..., object], *args: object) -> None:
        """Call something later, outside all threads. It must not wait."""
        heapq.heappush(self._due, (self.now + delay_s, next(self.numbers), call, args))

    def run(self, thread: Thread) -> None:
        """Let time pass until this thread has ended, or a judge has complained."""
        while not thread.ended and not self.complaints:
            self.now, _, call, args = heapq.heappop(self._due)
            call(*args)

    def say(self, who: str, text: str) -> None:
        self.trace.append(f"{self.now:10.5f} {who:<16} {text}")

    def wrong(self, judge: str, text: str) -> None:
        self.complaints.setdefault(judge, f"at {self.now:.3f} s: {text}")
        self.say("WRONG", f"{judge}: {text}")


world = _World()


@dataclass(eq=False)
class Host:
    """The operating system of one boot, as its processes see it."""

    name: str
    root: Path = Path("/nonexistent")  # has its /proc
    booted_s: float = 0.0
    sync_s: Callable[[], float] = float  # the time of one fsync
    locks: dict[int, Process] = field(default_factory=dict)  # the owners of flocks, by inode
    # Each makes the client's end of a connection. The keys are paths and ports.
    servers: dict[str | int, Callable[[asyncio.Protocol], asyncio.Transport]] = field(default_factory=dict)
    on: bool = True


class Process:
    """Threads that stop and die together. After a kill they never run again, so no ``finally`` tidies up."""

    def __init__(self, name: str, host: Host) -> None:
        self.name = name
        self.host = host
        self.dice = world.dice(name)
        self.killed = False
        self.stopped_until_s = 0.0
        self.turn_s = TURN_S
        self.threads: list[Thread] = []
        world.processes.append(self)

    @property
    def alive(self) -> bool:
        return self.host.on and not self.killed

    def spawn(self, target: Callable[..., object], *args: object) -> Thread:
        thread = Thread(target=target, args=args)
        thread.start(self)
        return thread


class Thread:
    """Stands for ``threading.Thread``."""

    process: Process

    def __init__(self, *, target: Callable[..., object], name: str = "", args: Any = (), daemon: bool = True) -> None:
        self.name = name
        self.number = next(world.numbers)
        self.ended = False
        self._target = target
        self._args = args
        self._wait = 0  # the number of its present wait; a call to end an earlier one is void
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None  # in the middle of which it waits
        self._running = Lock()

    def __hash__(self) -> int:
        return self.number

    def start(self, process: Process | None = None) -> None:
        self.process = process or world.thread.process
        self.process.threads.append(self)
        self._running.acquire()
        self._greenlet = greenlet(self._run, world.main)
        self.wake()

    def is_alive(self) -> bool:
        return not self.ended

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()

    def wake(self, after_s: float = 0.0) -> None:
        world.after(after_s + 2 * self.process.turn_s * self.process.dice.random(), self._resume, self._wait)

    def _resume(self, wait: int) -> None:
        if wait != self._wait or not self.process.alive:
            return
        if self.process.stopped_until_s > world.now:
            self.wake(self.process.stopped_until_s - world.now)
            return
        self._wait += 1
        world.thread = self
        asyncio._set_running_loop(self._loop)
        if self._loop and self._task:
            asyncio._enter_task(self._loop, self._task)
        self._greenlet.switch()
        self._loop = asyncio._get_running_loop()
        self._task = asyncio.current_task(self._loop) if self._loop else None
        if self._loop and self._task:
            asyncio._leave_task(self._loop, self._task)  # since Python 3.14, each real thread has one current task

    def _run(self) -> None:
        try:
            self._target(*self._args)
        except BaseException:
            world.wrong("exception", f"{self.process.name}: {traceback.format_exc()}")
        self.ended = True
        self._running.release()


def sleep(seconds: float | None) -> None:
    """Wait for so long, or until this thread is woken."""
    if seconds is not None:
        world.thread.wake(max(0.0, seconds))
    world.main.switch()


def until(holds: Callable[[], object], within_s: float, every_s: float = 0.25) -> bool:
    """Wait until something holds. False if it did not in time."""
    end_s = world.now + within_s
    while not holds():
        if world.now > end_s:
            return False
        sleep(every_s)
    return True


class Lock:
    """Stands for ``threading.Lock``. Python builds its events, queues and futures on that."""

    def __init__(self) -> None:
        self._taken = False
        self._waiting: list[Thread] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        end_s = world.now + timeout
        while self._taken:
            if not blocking or (timeout >= 0 and world.now >= end_s):
                return False
            self._waiting.append(world.thread)
            sleep(end_s - world.now if timeout >= 0 else None)
            self._waiting.remove(world.thread)
        self._taken = True
        return True

    def release(self, *_: object) -> None:
        self._taken = False
        for thread in self._waiting:
            thread.wake()

    def locked(self) -> bool:
        return self._taken

    __enter__ = acquire
    __exit__ = release
