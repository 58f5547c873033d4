# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs a story or a plan in a fork, so that it starts from the same state each time and leaves nothing behind."""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import os
import pickle
import re
import resource
import select
import signal
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from enforcer.linux.descriptors import pidfd_open
from tools.simulation.episodes import acts, copies
from tools.simulation.episodes.bursts import hold_burst
from tools.simulation.episodes.depositions import depose
from tools.simulation.episodes.drills import hold_drill
from tools.simulation.episodes.episodes import EPISODES
from tools.simulation.judges.quiet import settle
from tools.simulation.machine import system
from tools.simulation.plans import Plan
from tools.simulation.play import play, use_free_disks
from tools.simulation.scheduler import Host, Process, world
from tools.simulation.site import Site
from tools.simulation.storage import Setup

_MOST_CPU_S = 120  # then some loop spins
_MEMORY = "/dev/shm"
_INTERRUPTS = (signal.SIGINT, signal.SIGTERM)

# The product loads them late: once, not in each fork.
for _name in ("connection.access", "verifying_client", "session", "store"):
    importlib.import_module(f"enforcer.stores.etcd.{_name}")


@dataclass
class Result:
    """``complaints``: by judge. ``told``: what the story has returned."""

    seed: int
    complaints: dict[str, str]
    trace: str = ""
    counts: Counter[str] = field(default_factory=Counter)
    told: Any = None
    cpu_s: float = 0.0

    @property
    def digest(self) -> str:
        """Two runs with the same digest have done the same at the same times."""
        return hashlib.sha256(self.trace.encode()).hexdigest()[:12]


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Delay interrupts. One would be lost in the hooks of fork(), and makes rmtree() close a descriptor twice."""
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _INTERRUPTS)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _INTERRUPTS)


class _Fork:
    """One run, which begins at once. Create and close it inside ``_uninterrupted``."""

    def __init__(self, story: Callable[[Site], object], setup: Setup, seed: int) -> None:
        self._seed = seed
        self._place = tempfile.TemporaryDirectory(prefix="sim-", dir=_MEMORY if os.access(_MEMORY, os.W_OK) else None)
        self._file = Path(self._place.name, "result")
        self._pid = os.fork()
        if not self._pid:
            try:
                for number in _INTERRUPTS:
                    signal.signal(number, signal.SIG_DFL)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, _INTERRUPTS)
                resource.setrlimit(resource.RLIMIT_CPU, (_MOST_CPU_S, _MOST_CPU_S))
                self._file.write_bytes(pickle.dumps(self._inside(story, setup)))
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        self._ended = pidfd_open(self._pid)

    def fileno(self) -> int:
        """The descriptor becomes readable when the run has ended."""
        return self._ended

    def _inside(self, story: Callable[[Site], object], setup: Setup) -> Result:
        result = Result(self._seed, world.complaints)

        def tell() -> None:
            site = Site(self._file.parent, setup)
            result.counts = site.counts
            result.told = story(site)

        world.seed = self._seed
        system.install()
        world.run(Process("plan", Host("plan")).spawn(tell))
        result.counts["seconds"] = int(world.now)
        result.trace = re.sub("0{20,}", "..", "\n".join(world.trace).replace(self._place.name, ""))
        return result

    def result(self) -> Result:
        os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOWAIT)
        with _uninterrupted():  # close() must not kill a process id that is free again
            _, status, used = os.wait4(self._pid, 0)
            self._pid = 0
        if status or not self._file.exists():
            return Result(self._seed, {"simulation": "the run was killed, has spun, or has failed outside its threads"})
        result: Result = pickle.loads(self._file.read_bytes())
        return replace(result, cpu_s=used.ru_utime + used.ru_stime)

    def close(self) -> None:
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        os.close(self._ended)
        self._place.cleanup()


def run(story: Callable[[Site], object], setup: Setup, seed: int = 0) -> Result:
    """Call ``story`` in a simulated thread. The first complaint ends it."""
    fork = None
    try:
        with _uninterrupted():
            fork = _Fork(story, setup, seed)
        return fork.result()
    finally:
        with _uninterrupted():
            if fork:
                fork.close()


def story_of(plan: Plan) -> Callable[[Site], None]:
    def story(site: Site) -> None:
        restore = copies.prepare(site, plan.restore) if plan.restore else None
        for drill in (drill for drill in plan.drills if drill.older):
            hold_drill(site, drill)
        play(site, plan.steps)
        world.say("plan", "the faults have ended")
        settle(site)
        if acts.restore_cuts(site):
            settle(site)
        if plan.episode:
            EPISODES[plan.episode].play(site, world.dice(plan.episode))
            site.counts["episodes"] += 1
            settle(site)
        for drill in (drill for drill in plan.drills if not drill.older):
            hold_drill(site, drill)
        for burst in plan.bursts:
            hold_burst(site, burst)
        for deposition in plan.depositions:
            depose(site, deposition)
        if restore:
            restore()
        use_free_disks(site)

    return story


def run_plans(plans: Iterable[Plan], jobs: int) -> Generator[tuple[Plan, Result], None, None]:
    """Run so many plans at a time. Each result comes when its run ends, so no core waits for a longer one."""
    forks: dict[_Fork, Plan] = {}
    waiting = iter(plans)
    try:
        while True:
            while len(forks) < jobs and (plan := next(waiting, None)):
                with _uninterrupted():
                    forks[_Fork(story_of(plan), plan.setup, plan.seed)] = plan
            if not forks:
                return
            fork = select.select(list(forks), (), ())[0][0]
            yield forks[fork], fork.result()
            with _uninterrupted():
                del forks[fork]
                fork.close()
    finally:
        with _uninterrupted():
            for fork in forks:
                fork.close()


def shrink(plan: Plan, judge: str) -> Plan:
    """Leave out drills, and ever shorter rows of steps, as long as this judge still complains."""
    if plan.restore and judge in run(story_of(replace(plan, restore=None)), plan.setup, plan.seed).complaints:
        plan = replace(plan, restore=None)
    if plan.depositions and judge in run(story_of(replace(plan, depositions=())), plan.setup, plan.seed).complaints:
        plan = replace(plan, depositions=())
    if plan.bursts and judge in run(story_of(replace(plan, bursts=())), plan.setup, plan.seed).complaints:
        plan = replace(plan, bursts=())
    for drill in plan.drills:
        fewer = replace(plan, drills=tuple(each for each in plan.drills if each is not drill))
        if judge in run(story_of(fewer), plan.setup, plan.seed).complaints:
            plan = fewer
    if (plan.drills or plan.bursts or plan.depositions) and judge in run(
        story_of(replace(plan, steps=())), plan.setup, plan.seed
    ).complaints:
        return replace(plan, steps=())
    size = len(plan.steps)
    while size > 1:
        size = (min(size, len(plan.steps)) + 1) // 2
        for end in range(len(plan.steps), 0, -max(size, 1)):
            fewer = replace(plan, steps=plan.steps[: max(0, end - size)] + plan.steps[end:])
            if judge in run(story_of(fewer), plan.setup, plan.seed).complaints:
                plan = fewer
    return plan
