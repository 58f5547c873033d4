# SPDX-License-Identifier: GPL-2.0-or-later
"""Which suites there are, and which of them each tier holds.

A tier is a list of suites: ``quick`` while something is being changed, ``all`` in CI, ``soak`` before a release.
Lint, the unit tests, those of the stores and the boots of the pairs keep every CPU busy and run alone. A lab of virtual
machines mostly keeps one busy, so the suites after them run two at a time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from tools.budget import NO_TIME
from tools.children import ROOT, Terminal
from tools.lab import debian_programs, kernels
from tools.lab.debian import RELEASES
from tools.suites import Counts, Suite, in_shares, pytest

WORKERS = "6"  # tests with servers mostly wait: for one that starts, falls silent and comes back
UNIT_WORKERS = 4  # unit tests wait less
AT_A_TIME = 2
DEEP = 10  # the model's deep search takes about so many times as long as its short searches
LINT: dict[str, tuple[str, ...]] = {
    "ruff check": ("-m", "ruff", "check", "--quiet"),
    "ruff format": ("-m", "ruff", "format", "--check", "--quiet"),
    "mypy --strict": ("-m", "mypy", "--strict"),
    "clang -Wall -Wextra -Werror": ("tools/bpf.py", "--check"),
}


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
