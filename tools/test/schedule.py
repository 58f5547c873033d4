# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs suites, so that a slow machine fails no case.

Each pair of nodes has a core, and on slow cores fewer pairs run at a time. If something came late, or was refused
without need, while the nodes were waiting for a CPU, the file runs once more after everything else. It then has the
machine to itself, and that result counts.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from tools.lab import pace
from tools.test import lanes, tiers
from tools.test.children import Children, Terminal
from tools.test.suites import case_of
from tools.test.summary import Outcome

QUICK_START_S = 5.5 * 60  # what the suites that run alone take in a fresh clone on quick cores
SAMPLES = 60  # of the speed of a core: 1.3 s on a quick one
SECOND_LOOKS = 6  # files: where more have failed, something is broken

Job = Callable[[], Outcome]


def outcome(name: str, terminal: Terminal, more: Sequence[str]) -> Outcome:
    """Run one suite. Raises Interrupted."""
    terminal.say(f"=== {name}")
    began = time.monotonic()
    found = tiers.SUITES[name](terminal, more)
    made = Outcome(name, seconds=time.monotonic() - began, **found._asdict())
    if terminal.label:
        terminal.say(f"=== {'FAILED' if made.failed else 'ok'}, {made.seconds:.0f} s")
    return made


def alone(first: Outcome, terminal: Terminal) -> Outcome:
    """Run the files once more in which cases came late for want of a CPU, perhaps. Raises Interrupted.

    A case of them that failed for another reason has failed.
    """
    files = _files(first.starved)
    terminal.say(f"\n=== {first.suite}, with the machine to itself: {', '.join(files)}")
    began = time.monotonic()
    second = tiers.SUITES[first.suite](terminal, ["-n", "0", "-k", " or ".join(f"{file}.py" for file in files)])
    sure = [what for what in first.failed if case_of(what) not in first.starved]
    known = {case_of(what) for what in sure}
    failed = (*sure, *(what for what in second.failed if case_of(what) not in known))
    skipped = tuple(what for what in first.skipped if _file(what) not in files) + second.skipped
    return replace(
        first,
        passed=first.passed + len(first.failed) + len(first.skipped) - len(failed) - len(skipped),
        failed=failed,
        skipped=skipped,
        seconds=first.seconds + time.monotonic() - began,
        unjudged=tuple(what for what in first.unjudged if _file(what) not in files) + second.unjudged,
        files=tuple(dict(first.files + second.files).items()),
        again=files,
    )


def _file(case: str) -> str:
    """The module of a case, without its folders."""
    return case.partition("::")[0].rpartition(".")[2]


def _files(cases: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(map(_file, cases))))


def pairs_at_a_time(start_s: float) -> int:
    """``start_s``: what the earlier suites took. A shared machine changes, so its speed now is measured too."""
    slower = max(start_s / QUICK_START_S, statistics.median(pace.slower_here() for _ in range(SAMPLES)))
    return lanes.pairs(slower)


def _in_lanes(
    children: Children, queues: Sequence[tuple[int, Sequence[Job]]], ended: Callable[[Outcome], None]
) -> None:
    """Run the queues side by side, each with its number of lanes. Any exception ends them all, and is raised again.

    No job runs in the main thread. Ctrl-C arrives there, and has to find each child still running.
    """
    begun = list[Future[Outcome]]()
    with ExitStack() as pools:
        try:
            for width, jobs in queues:
                begun.extend(map(pools.enter_context(ThreadPoolExecutor(width)).submit, jobs))
            left = set(begun)
            while left:  # Python can miss a signal that comes just as a wait begins, so no wait is long
                done, left = wait(left, 0.5, FIRST_COMPLETED)
                for future in sorted(done, key=begun.index):
                    ended(future.result())
        except BaseException:
            for future in begun:
                future.cancel()
            children.interrupt()
            raise


def run(names: Sequence[str], more: Sequence[str], ended: Callable[[Outcome], None], recorded: bool = False) -> None:
    """Run the suites. Raises what a suite raises.

    ``ended`` gets each outcome, and a second one after a repeat. ``recorded``: the record of make soak is used.
    """
    began, children, done = time.monotonic(), Children(), list[Outcome]()

    def note(found: Outcome) -> None:
        done.append(found)
        ended(found)

    def terminal(name: str, label: str = "") -> Terminal:
        return Terminal(children, label, recorded=name if recorded else "")

    for name in names:
        if name not in tiers.SIDE_BY_SIDE:
            _in_lanes(children, [(1, [partial(outcome, name, terminal(name), more)])], note)
    beside = [name for name in names if name in tiers.SIDE_BY_SIDE]
    jobs = {name: partial(outcome, name, terminal(name, name if len(beside) > 1 else ""), more) for name in beside}
    machines = [jobs[name] for name in beside if name in tiers.WITH_MACHINES]
    width = lanes.suites()
    queues = [(width, list(jobs.values()))]
    if len(machines) > 1 and (pairs := pairs_at_a_time(time.monotonic() - began)) < width:
        print(f"\nthis machine is small, slow or busy; pairs of nodes at a time: {pairs}", flush=True)
        queues = [(pairs, machines), (1, [job for job in jobs.values() if job not in machines])]
    _in_lanes(children, queues, note)
    if more:
        return  # single cases were chosen: who chose them sees how they end
    for found in done:
        if 0 < len(_files(found.starved)) <= SECOND_LOOKS:
            _in_lanes(children, [(1, [partial(alone, found, terminal(found.suite))])], ended)
