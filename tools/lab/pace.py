# SPDX-License-Identifier: GPL-2.0-or-later
"""Limits that follow the machine: a case must not fail because others wanted the CPU, nor because cores are slow.

A limit is written in seconds of the machine for which the suites were made. Two things make work take longer
elsewhere, and both are measured:

- **slower cores**: each node does a fixed piece of work when it has come up (``learn``);
- **busy cores**: the kernel counts how long each thread was ready to run and had to wait (the second field of
  /proc/PID/task/TID/schedstat, Documentation/scheduler/sched-stats.rst). What the lab's own processes waited does not
  count as time that has passed.

Whoever waits for work uses ``Limit`` or ``until``. Whoever checks that the product is quick enough uses ``judged``.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from typing import TypeVar
from weakref import WeakSet

Found = TypeVar("Found")
WORK = 200_000  # rounds of the agent's loop
WORK_S = 0.14  # what they take on the machine for which the limits were written, with nothing beside it
SAMPLE = 300_000  # rounds of a loop of the host's own, and how long they take on that machine
SAMPLE_S = 0.022
MUCH = 0.1  # of a case's time; alone on two quick cores, a pair of nodes waits for a hundredth of it
JUDGED_AT_MOST = 4  # times a promised time: beyond that, no machine is an excuse
AT_MOST = 20  # times its seconds is the longest that a limit grows to: what hangs must end

_watched: WeakSet[subprocess.Popen[bytes]] = WeakSet()
_slowness = 1.0
_undecided: list[str] = []  # what the case at work could not tell


class TooLate(Exception):
    """What was waited for did not come within its limit."""


def watch(process: subprocess.Popen[bytes]) -> None:
    """What this process waits for a CPU counts from now on."""
    _watched.add(process)


def learn(work_s: float) -> None:
    """Take in how long a node needed for ``WORK`` rounds, without the time in which it waited for a CPU."""
    global _slowness
    _slowness = max(1.0, work_s / WORK_S)


def slowness() -> float:
    """How many times longer this machine's cores need: 2.0 on one that is half as fast."""
    return _slowness


def slower_here() -> float:
    """How many times longer work takes on the host now, for slow or busy cores. It needs no node."""
    began, total = time.monotonic(), 0
    for number in range(SAMPLE):
        total += number * number % 7
    return max(1.0, (time.monotonic() - began) / SAMPLE_S)


def here(seconds: float) -> str:
    """In words, about how long something takes on this machine that takes ``seconds`` on the other one."""
    expected_s = seconds * slower_here()
    return f"{-(-expected_s // 10) * 10:.0f} seconds" if expected_s <= 90 else f"{expected_s / 60:.0f} minutes"


def _waited_ns() -> dict[tuple[int, str], int]:
    """How long each thread of the lab's processes, and of this one, has waited for a CPU so far."""
    found = dict[tuple[int, str], int]()
    for pid in (os.getpid(), *(process.pid for process in list(_watched))):
        try:
            for task in os.scandir(f"/proc/{pid}/task"):
                with open(f"{task.path}/schedstat") as file:
                    found[pid, task.name] = int(file.read().split()[1])
        except (OSError, IndexError):  # it has ended, or this kernel does not count
            continue
    return found


class Watch:
    """Measures how long the most delayed thread of the lab has waited for a CPU since this was made."""

    def __init__(self) -> None:
        self._began = _waited_ns()

    def starved_s(self, pid: int = 0) -> float:
        """Of one process, or of all."""
        waited = (ns - self._began.get(who, 0) for who, ns in _waited_ns().items() if pid in (0, who[0]))
        return max(waited, default=0) / 1e9


class Case:
    """Whether the lab waited for a CPU while a case ran."""

    def __init__(self) -> None:
        self._began, self._watch = time.monotonic(), Watch()

    def starved(self) -> bool:
        """True if a thread of the lab has waited for more than ``MUCH`` of the time since this was made."""
        return self._watch.starved_s() > MUCH * (time.monotonic() - self._began)


class Limit:
    """A limit for work that has just begun, in seconds of the machine for which the suites were made."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self._began, self._watch = seconds, time.monotonic(), Watch()

    def left_s(self) -> float:
        """Seconds after which it is worth asking again; 0 if the limit is over."""
        passed, allowed = time.monotonic() - self._began, self._seconds * min(_slowness, AT_MOST)
        if passed < allowed:
            return allowed - passed
        if passed > self._seconds * AT_MOST:
            return 0.0
        return max(0.0, allowed - passed + self._watch.starved_s())

    def over(self) -> bool:
        return self.left_s() <= 0


def until(
    limit_s: float, holds: Callable[[], Found], otherwise: str | Callable[[], object], *, every_s: float = 0.2
) -> Found:
    """Ask until the answer is true, and return it. Raises TooLate with ``otherwise`` when the limit is over."""
    limit = Limit(limit_s)
    while not (found := holds()):
        if limit.over():
            raise TooLate(f"{otherwise() if callable(otherwise) else otherwise} (waited {limit_s:.0f} s)")
        time.sleep(every_s)
    return found


def judged(took_s: float, promised_s: float, during: Watch) -> bool:
    """Whether something was as quick as it is promised to be.

    ``during`` was made before it began. If it took longer, and only so much that waiting for a CPU may have been the
    reason, nobody can tell: that is kept for ``undecided``, and the case goes on with what else it checks.
    """
    if took_s < promised_s:
        return True
    if took_s - during.starved_s() < promised_s * min(_slowness, JUDGED_AT_MOST):
        _undecided.append(f"{took_s:.1f} s instead of {promised_s:.1f} s, on a machine that was too busy to judge it")
        return True
    return False


def undecided() -> str:
    """What could not be judged since the last call, or nothing."""
    found = "; ".join(_undecided)
    _undecided.clear()
    return found
