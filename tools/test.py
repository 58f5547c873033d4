# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.test [TIER|SUITE]...``: the suites in the order in which a failure is cheapest to see.

A tier is a list of suites: ``quick`` while something is being changed, ``all`` in CI, ``soak`` before a release.
Lint, the unit tests, those of the stores and the boots of the pairs keep every CPU busy and run alone. A lab of virtual
machines mostly keeps one busy, so the suites after them run two at a time. What failed is told once more at the end,
for it was said among the lines of others long ago. The last line is the whole outcome, alone: ``N passed, N failed``.

A slow machine must not fail a case. So each pair of nodes has a core, and on slow cores only one pair runs at a time.
And when something came late, or was refused without need, while the nodes were waiting for a CPU, the file runs once
more after everything else, with the machine to itself: that result counts. The end says which files needed it, and
which cases could not be judged or did not run.
The tier ``all`` leaves optional cases out when the time is short (``tools/budget.py``).
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass, replace

from tools.budget import NO_TIME, Budget
from tools.children import ROOT, Children, Terminal
from tools.lab import debian_programs, kernels, pace
from tools.lab.debian import RELEASES
from tools.suites import Counts, Suite, case_of, in_shares, pytest

WORKERS = "6"  # tests with servers mostly wait: for one that starts, falls silent and comes back
UNIT_WORKERS = 4  # unit tests wait less
EXAMPLES = "HYPOTHESIS_PROFILE"  # in the environment, how many a property is tried on (tests/unit/conftest.py)
AT_A_TIME = 2
DEEP = 10  # the model's deep search takes about so many times as long as its short searches
CORES_FOR_TWO_PAIRS = 1.4  # quick ones; with less, two pairs starve each other and do not reach etcd in time
QUICK_START_S = 8.5 * 60  # what the suites that run alone take in a fresh clone on quick cores
SAMPLES = 60  # of the speed of a core: 1.3 s on a quick one
SECOND_LOOKS = 6  # files: where more have failed, something is broken
AT_THE_END = 3600  # characters for the failures, all together: logs are cut at their beginning; all stands above too
WHY_LENGTHS = (300, 200, 120, 80, 50, 20)  # of a failure's words: as many as there is room for
LINT: dict[str, tuple[str, ...]] = {
    "ruff check": ("-m", "ruff", "check", "--quiet"),
    "ruff format": ("-m", "ruff", "format", "--check", "--quiet"),
    "mypy --strict": ("-m", "mypy", "--strict"),
    "clang -Wall -Wextra -Werror": ("tools/bpf.py", "--check"),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """What came of one suite."""

    suite: str
    passed: int
    failed: tuple[str, ...]  # what, and in a few words why
    skipped: tuple[str, ...]  # what, and why
    seconds: float
    starved: tuple[str, ...] = ()  # cases that failed because their nodes waited for a CPU, perhaps
    again: tuple[str, ...] = ()  # those that ran once more, alone


def lint(terminal: Terminal, _more: Sequence[str]) -> Counts:
    """The suite is one test."""
    failed = []
    for name, command in LINT.items():
        terminal.say(f"  {name}")
        if terminal.run(command):
            failed.append(name)
    return Counts(0, (", ".join(failed),)) if failed else Counts(1, ())


def model(terminal: Terminal, more: Sequence[str]) -> Counts:
    """Short searches that the mutants are held against, and one optional test: the whole. One CPU is enough."""
    began = time.time()
    found = pytest("tests/model")(terminal, more)
    if terminal.until is not None and time.time() + DEEP * (time.time() - began) > terminal.until:
        return found._replace(skipped=(*found.skipped, f"python -m tools.model: {NO_TIME}"))
    if terminal.run(["-m", "tools.model", "--jobs", "1"]):
        return found._replace(failed=(*found.failed, "python -m tools.model"))
    return found._replace(passed=found.passed + 1)


def boot_pairs(terminal: Terminal, _more: Sequence[str]) -> Counts:
    """The suite prepares others, and counts no test."""
    return Counts(0, ("python -m tools.pairs",) if terminal.run(["-m", "tools.pairs"]) else ())


def in_machines(series: str, which: str, workers: int = 1, options: Sequence[str] = ()) -> Suite:
    """The suite that runs in virtual machines with one kernel series; its kernel is fetched first.

    Several ``workers``, each with a pair of nodes, share the files if there are cores for them.
    Three pairs on two cores starve each other.
    """
    several = ("-n", str(workers), "--dist", "loadfile", "--no-loadscope-reorder")

    def suite(terminal: Terminal, more: Sequence[str]) -> Counts:
        try:
            terminal.say(f"  Linux {kernels.newest(series).version}")
        except (kernels.KernelError, OSError) as error:
            terminal.say(f"  no kernel: {error}")
            return Counts(0, (f"no kernel: {error}",))
        share = several if workers > 1 and len(os.sched_getaffinity(0)) > AT_A_TIME else ()
        return pytest("tests/vm", "--kernel", series, "-m", which, *share, *options)(terminal, more)

    return suite


TELLING = "not own_lab and not debian and not full"  # the story, and the refusals and permits that say most
SHARED = "not own_lab and not debian and not long"
ONE_LAB = ("--no-save",)  # no other suite of its tier needs the pair, and the next change outdates a saved one
MAIN, *OTHERS = kernels.SERIES
HERE = debian_programs.this_machine()  # its release is what "cluster" runs
ELSEWHERE = next(release for release in RELEASES if release != HERE)
STORES = ("tests/stores", "-n", WORKERS, "--dist", "worksteal")  # sanlock's daemons have times to keep
SANLOCK = "tests/cluster/test_sanlock_machines.py"  # the only file there that boots virtual machines
QUICK: dict[str, Suite] = {
    "quick-unit": in_shares(ROOT / "tests/unit", UNIT_WORKERS, "-m", "not thorough and not hypothesis"),
    "quick-stores": pytest(*STORES, "-m", "not thorough"),
    "quick-story": in_machines(MAIN, f"{TELLING} and not thorough", options=ONE_LAB),
}
ALONE: dict[str, Suite] = {
    "lint": lint,
    **QUICK,
    "unit": pytest("tests/unit", "-n", str(UNIT_WORKERS), "--dist", "loadfile", "--no-loadscope-reorder"),
    "stores": pytest(*STORES),
    "pairs": boot_pairs,
}
SIDE_BY_SIDE: dict[str, Suite] = {
    f"vm-{MAIN}": in_machines(MAIN, SHARED, 2),
    "cluster-other": pytest("tests/cluster", "--release", ELSEWHERE, "-m", "telling"),
    "screens": pytest("tests/screens"),
    "packages": pytest("tests/packages"),
    "chaos": pytest("tests/chaos"),
    "long-chaos": pytest("tests/chaos", "--steps", "500"),
    **{f"vm-{series}": in_machines(series, SHARED, 2) for series in OTHERS},
    **{f"labs-{series}": in_machines(series, "own_lab") for series in OTHERS},
    **{f"story-{series}": in_machines(series, TELLING) for series in kernels.SERIES},
    "debian": in_machines(MAIN, "debian"),
    "long-volumes": in_machines(MAIN, "long"),
    **{f"cluster-{release}": pytest("tests/cluster", "--release", release) for release in RELEASES},
    "model": model,
    "cluster": pytest("tests/cluster", f"--ignore={SANLOCK}"),
    "sanlock": pytest(SANLOCK),
    "labs": in_machines(MAIN, "own_lab"),  # all its cases are optional, so it comes last
}
# In the tier "all", each share is a fraction of the time that is left when these suites begin. A suite without a share
# may go on to the end. Two suites run at once, so the shares must add up to less than 2. With one pair at a time, each
# share counts half.
SHARES = {f"vm-{MAIN}": 0.5, "chaos": 0.4, **{f"story-{series}": 0.2 for series in OTHERS}, "model": 0.2}
WITH_MACHINES = {name for name in SIDE_BY_SIDE if not name.startswith(("cluster", "model", "screens", "packages"))}
SUITES: dict[str, Suite] = ALONE | SIDE_BY_SIDE
IN_OTHERS = (*QUICK, "chaos", "cluster-other", f"cluster-{HERE}")  # what they hold, longer suites hold as well
TIERS: dict[str, tuple[str, ...]] = {
    "quick": ("lint", *QUICK),
    "all": (
        *("lint", "unit", "stores", "pairs", f"vm-{MAIN}", "labs", "chaos"),
        *(f"story-{series}" for series in OTHERS),
        *("cluster", "cluster-other", "sanlock", "model", "screens", "packages"),
    ),
    "soak": tuple(name for name in SUITES if name not in IN_OTHERS and not name.startswith("story-")),
    "vm": tuple(f"vm-{series}" for series in kernels.SERIES),
}


def chosen(words: Sequence[str]) -> list[str]:
    """Names of suites, each once; a tier stands for its own. Raises ValueError."""
    names: list[str] = []
    for word in words or ["all"]:
        if word not in SUITES and word not in TIERS:
            raise ValueError(f"there is no suite {word!r}: {', '.join(SUITES)}; nor a tier: {', '.join(TIERS)}")
        names += [name for name in TIERS.get(word, (word,)) if name not in names]
    return names


def table(outcomes: Sequence[Outcome], wall_s: float) -> str:
    """One line a suite, and one for all of them: ``wall_s`` is less than their sum, for some run side by side."""
    lines = [f"{'suite':<12}{'passed':>8}{'failed':>8}{'skipped':>9}{'seconds':>9}  result"]
    for o in outcomes:
        result = "FAILED" if o.failed else "ok"
        lines.append(f"{o.suite:<12}{o.passed:>8}{len(o.failed):>8}{len(o.skipped):>9}{o.seconds:>9.1f}  {result}")
    lines.append(f"{'wall time':<38}{wall_s:>8.1f}  {wall_s / 60:.0f} min")
    return "\n".join(lines)


def told(failed: Sequence[str]) -> str:
    """What failed, a line each, the first ones first; cut so that the first one is in every end of a log."""
    parts = [line.partition(": ") for line in failed]
    for length in WHY_LENGTHS:
        lines = [name + colon + (why if len(why) <= length else why[:length] + "…") for name, colon, why in parts]
        if sum(map(len, lines)) <= AT_THE_END:
            break
    while sum(map(len, lines)) > AT_THE_END:
        lines.pop()
    more = [f"and {len(failed) - len(lines)} more"] if len(lines) < len(failed) else []
    return "\n\nfailed:\n" + "\n".join(lines + more) if failed else ""


def outcome(name: str, terminal: Terminal, more: Sequence[str], budget: Budget | None = None) -> Outcome:
    """Run one suite. Raises Interrupted."""
    if budget is not None:
        terminal = replace(terminal, until=budget.until(SHARES.get(name), time.time()))
    terminal.say(f"=== {name}")
    began = time.monotonic()
    found = SUITES[name](terminal, more)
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
    second = SUITES[first.suite](terminal, ["-n", "0", "-k", " or ".join(f"{file}.py" for file in files), *options])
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
        with ThreadPoolExecutor(1 if self.one_pair else AT_A_TIME) as pool, ThreadPoolExecutor(1) as machines:
            try:
                for name in self.names:
                    lane = machines if self.one_pair and name in WITH_MACHINES else pool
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
    beside = [name for name in SIDE_BY_SIDE if name in names]
    one_pair = len(WITH_MACHINES.intersection(beside)) > 1 and too_slow_for_two_pairs(time.time() - began)
    if one_pair:
        print("\nthis machine is slow or busy, so only one pair of nodes runs at a time", flush=True)
    if not limited:
        return Stage(beside, one_pair)
    budget = replace(Budget.after(began, time.time()), scale=0.5 if one_pair else 1.0)
    print(f"\noptional cases may begin for {budget.left_s / 60:.0f} more minutes", flush=True)
    return Stage(beside, one_pair, budget)


def run(names: Sequence[str], more: Sequence[str], done: list[Outcome]) -> None:
    """Run the suites; ``done`` grows as they end. Raises KeyboardInterrupt, and what a suite raises."""
    began, limited, children = time.time(), list(names) == list(TIERS["all"]), Children()
    for name in names:
        if name not in SIDE_BY_SIDE:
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


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.test",
        description="Run the test suites.",
        epilog="example: python -m tools.test unit vm-6.12 -- -k refused",
    )
    parser.add_argument(
        "suites", nargs="*", metavar="SUITE", help=f"{', '.join(SUITES)}; or a tier: {', '.join(TIERS)}; all if none"
    )
    own, more = list(sys.argv[1:] if arguments is None else arguments), list[str]()
    if "--" in own:
        own, more = own[: own.index("--")], own[own.index("--") + 1 :]
    try:
        names = chosen(parser.parse_args(own).suites)
    except ValueError as error:
        parser.error(str(error))
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell's background jobs begin with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    if names == list(TIERS["all"]):
        os.environ.setdefault(EXAMPLES, "all")
    outcomes, began = list[Outcome](), time.monotonic()
    try:
        run(names, more, outcomes)
    except KeyboardInterrupt:
        ended = {o.suite for o in outcomes}
        print(f"\ninterrupted; not finished: {', '.join(n for n in names if n not in ended)}", file=sys.stderr)
        return 130
    outcomes.sort(key=lambda o: names.index(o.suite))
    failed = [f"{o.suite:<10}  {what}" for o in outcomes for what in o.failed]
    passed = sum(o.passed for o in outcomes)
    rows = table(outcomes, time.monotonic() - began)
    left = [f"{o.suite:<10}  {what}" for o in outcomes for what in o.skipped]
    rows += "\n\nskipped:\n" + "\n".join(line[: WHY_LENGTHS[0]] for line in left) if left else ""
    rows += "".join(f"\n{o.suite}: ran twice, for want of a CPU: {', '.join(o.again)}" for o in outcomes if o.again)
    print(f"\n{rows}{told(failed)}\n\n{passed} passed, {len(failed)} failed", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
