# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs suites, so that a slow machine fails no case.

Each pair of nodes has a core, and on slow cores only one pair runs at a time. If something came late, or was refused
without need, while the nodes were waiting for a CPU, the file runs once more after everything else. It then has the
machine to itself, and that result counts. The tier ``all`` leaves optional cases out when the time is short
(``tools/budget.py``).
"""

from __future__ import annotations

import math
import os
import statistics
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass, replace

from tools import tiers
from tools.budget import NO_TIME, Budget
from tools.children import Children, Terminal
from tools.lab import pace
from tools.suites import case_of
from tools.summary import Outcome

CORES_FOR_TWO_PAIRS = 1.4  # quick ones; with less, two pairs starve each other and do not reach etcd in time
QUICK_START_S = 8.5 * 60  # what the suites that run alone take in a fresh clone on quick cores
SAMPLES = 60  # of the speed of a core: 1.3 s on a quick one
SECOND_LOOKS = 6  # files: where more have failed, something is broken


def outcome(name: str, terminal: Terminal, more: Sequence[str], budget: Budget | None = None) -> Outcome:
    """Run one suite. Raises Interrupted."""
    if budget is not None:
        terminal = replace(terminal, until=budget.until(tiers.SHARES.get(name), time.time()))
    terminal.say(f"=== {name}")
    began = time.monotonic()
    found = tiers.SUITES[name](terminal, more)
    made = Outcome(name, found.passed, found.failed, found.skipped, time.monotonic() - began, found.starved)
    if terminal.label:
        terminal.say(f"=== {'FAILED' if made.failed else 'ok'}, {made.seconds:.0f} s")
    return made


def alone(first: Outcome, terminal: Terminal) -> Outcome:
    """Run the files once more in which cases came late for want of a CPU, perhaps. Raises Interrupted.

    A case of them that failed for another reason has failed. One that there was no time for stays left out.
    """
    files = _files(first.starved)
    terminal.say(f"\n=== {first.suite}, with the machine to itself: {', '.join(files)}")
    began = time.monotonic()
    left_out = [case_of(what) for what in first.skipped if what.endswith(NO_TIME) and {*_files([what])} & {*files}]
    options = [f"--no-time-for={case}" for case in left_out]
    second = tiers.SUITES[first.suite](
        terminal, ["-n", "0", "-k", " or ".join(f"{file}.py" for file in files), *options]
    )
    sure = [what for what in first.failed if case_of(what) not in first.starved]
    known = {case_of(what) for what in sure}
    failed = (*sure, *(what for what in second.failed if case_of(what) not in known))
    skipped = tuple(what for what in first.skipped if not {*_files([what])} & {*files}) + second.skipped
    return replace(
        first,
        passed=first.passed + len(first.failed) + len(first.skipped) - len(failed) - len(skipped),
        failed=failed,
        skipped=skipped,
        seconds=first.seconds + time.monotonic() - began,
        again=files,
    )


def _files(cases: Iterable[str]) -> tuple[str, ...]:
    """The modules of cases, without their packages."""
    return tuple(sorted({case.partition("::")[0].rpartition(".")[2] for case in cases}))


def too_slow_for_two_pairs(start_s: float) -> bool:
    """``start_s``: what the earlier suites took. A shared machine changes, so its speed now is measured too."""
    slower = max(start_s / QUICK_START_S, statistics.median(pace.slower_here() for _ in range(SAMPLES)))
    return len(os.sched_getaffinity(0)) / slower < CORES_FOR_TWO_PAIRS


@dataclass(frozen=True, slots=True)
class Stage:
    """Suites that run side by side. ``one_pair``: those with virtual machines run one after the other."""

    names: Sequence[str]
    one_pair: bool = False
    budget: Budget | None = None

    def run(self, children: Children, more: Sequence[str], done: list[Outcome]) -> None:
        """``done`` grows as the suites end. Raises KeyboardInterrupt, and what a suite raises."""
        begun = list[Future[Outcome]]()
        with ThreadPoolExecutor(1 if self.one_pair else tiers.AT_A_TIME) as pool, ThreadPoolExecutor(1) as machines:
            try:
                for name in self.names:
                    lane = machines if self.one_pair and name in tiers.WITH_MACHINES else pool
                    terminal = Terminal(children, name if len(self.names) > 1 else "")
                    begun.append(lane.submit(outcome, name, terminal, more, self.budget))
                done.extend(future.result() for future in as_completed(begun))
            except BaseException:
                for future in begun:
                    future.cancel()
                children.interrupt()
                raise


def side_by_side(names: Sequence[str], began: float, *, limited: bool) -> Stage:
    """The last stage of a run that ``began`` then, in seconds since the epoch. Says what this machine cannot do."""
    beside = [name for name in tiers.SIDE_BY_SIDE if name in names]
    one_pair = len(tiers.WITH_MACHINES.intersection(beside)) > 1 and too_slow_for_two_pairs(time.time() - began)
    if one_pair:
        print("\nthis machine is slow or busy, so only one pair of nodes runs at a time", flush=True)
    if not limited:
        return Stage(beside, one_pair)
    budget = replace(Budget.after(began, time.time()), scale=0.5 if one_pair else 1.0)
    print(f"\noptional cases may begin for {budget.left_s / 60:.0f} more minutes", flush=True)
    return Stage(beside, one_pair, budget)


def run(names: Sequence[str], more: Sequence[str], done: list[Outcome]) -> None:
    """Run the suites; ``done`` grows as they end. Raises KeyboardInterrupt, and what a suite raises."""
    began, limited, children = time.time(), list(names) == list(tiers.TIERS["all"]), Children()
    for name in names:
        if name not in tiers.SIDE_BY_SIDE:
            Stage([name]).run(children, more, done)
    side_by_side(names, began, limited=limited).run(children, more, done)
    if more:
        return  # single cases were chosen: who chose them sees how they end
    until = math.inf if limited else None  # a failure is judged, however late it is
    try:
        for at, found in enumerate(done):
            if 0 < len(_files(found.starved)) <= SECOND_LOOKS:
                done[at] = alone(found, Terminal(children, until=until))
    except BaseException:
        children.interrupt()
        raise
