# SPDX-License-Identifier: GPL-2.0-or-later
"""Which suites there are, and which of them each tier holds.

A tier is a list of suites: ``quick`` while something is being changed, ``all`` in CI, ``soak`` before a release.
Lint, most unit tests, those of the stores and the boots of the pairs keep every CPU busy and run alone. A lab of
virtual machines mostly keeps one busy, so the suites after them run side by side, in the order of their tier.
No tier looks at the clock or at the machine's speed to choose its cases.
"""

from __future__ import annotations

from collections.abc import Sequence

from tools.chaos.plan import CI_STEPS
from tools.lab import debian_programs, kernels
from tools.lab.debian import RELEASES
from tools.test import areas, lanes
from tools.test.children import ROOT, Terminal
from tools.test.newest_python import on_newest_python
from tools.test.suites import Counts, Suite, in_shares, program, pytest

WORKERS = "7"  # tests with servers mostly wait: for one that starts, falls silent and comes back
UNIT_WORKERS = 4  # unit tests wait less
LINT: dict[str, tuple[str, ...]] = {
    "ruff check": ("-m", "ruff", "check", "--quiet"),
    "ruff format": ("-m", "ruff", "format", "--check", "--quiet"),
    "source text": ("-m", "tools.test.source_checks"),
    "mutants apply": ("-m", "tools.mutants", "--check"),
    "mypy --strict": ("-m", "mypy", "--strict"),
    "clang -Wall -Wextra -Werror": ("tools/packaging/bpf.py", "--check"),
}


def lint(terminal: Terminal, _more: Sequence[str]) -> Counts:
    """The suite is one test."""
    failed = []
    for name, command in LINT.items():
        terminal.say(f"  {name}")
        if terminal.run(command):
            failed.append(name)
    if failed:
        terminal.say(f"  failed: {', '.join(failed)}")  # tools/mutants reads this line
    return Counts(0, (", ".join(failed),)) if failed else Counts(1, ())


def model(terminal: Terminal, more: Sequence[str]) -> Counts:
    """The short searches that the mutants are held against, and the deep search as one test. One CPU is enough."""
    found = pytest("tests/model")(terminal, more)
    deep = program("tools.model", "--jobs", "1", only_imports=True)(terminal, more)
    return found._replace(passed=found.passed + deep.passed, failed=found.failed + deep.failed)


def boot_pairs(terminal: Terminal, _more: Sequence[str]) -> Counts:
    """The suite prepares others, and counts no test. make soak has a pair for each kernel, and CI has fewer."""
    words = kernels.SERIES if terminal.recorded else ("--ci", MAIN, NEWER)
    return Counts(0, ("python -m tools.test.pairs",) if terminal.run(["-m", "tools.test.pairs", *words]) else ())


def in_machines(series: str, *what: str, workers: int = 1) -> Suite:
    """The suite that runs in virtual machines with one kernel series; its kernel is fetched first.

    Several ``workers``, each with a pair of nodes, share the files if each series could have as many.
    Three pairs on two cores starve each other.
    """
    several = ("-n", str(workers), "--dist", "loadfile", "--no-loadscope-reorder")

    def suite(terminal: Terminal, more: Sequence[str]) -> Counts:
        try:
            terminal.say(f"  Linux {', '.join(kernels.newest(each).version for each in series.split(','))}")
        except (kernels.KernelError, OSError) as error:
            terminal.say(f"  no kernel: {error}")
            return Counts(0, (f"no kernel: {error}",))
        share = several if workers > 1 and lanes.pairs() >= workers * len(kernels.SERIES) else ()
        return pytest(*what, "--kernel", series, *share)(terminal, more)

    return suite


VM = "tests/vm"
DEBIAN = [area for area in areas.names() if area in areas.WHOLE_DEBIAN]
PLAIN = (VM, *(f"--ignore={VM}/{area}" for area in DEBIAN), "-m", "not soak")
STORY = (f"{VM}/story/test_selftest.py", f"{VM}/story/test_story.py")
ONE_LAB = ("--no-save",)  # no other suite of its tier needs the pair, and the next change outdates a saved one
MAIN, *OTHERS = kernels.SERIES
NEWER = ",".join(OTHERS)  # one pair, with one of them on each node
HERE = debian_programs.this_machine()  # its release is what "cluster" runs
UNIT = ("tests/unit", "tests/compat")
STORES = ("tests/stores", "-n", WORKERS, "--dist", "worksteal", "--hypothesis-seed=0")
SANLOCK = "tests/cluster/test_sanlock_machines.py"  # the only file there that boots virtual machines
KUBERNETES = "tests/stores/kubernetes"
_QUICK_UNIT = "not thorough and not hypothesis"
_BY_FILE = ("--dist", "loadfile", "--no-loadscope-reorder")
QUICK: dict[str, Suite] = {
    "quick-unit": in_shares([ROOT / folder for folder in UNIT], UNIT_WORKERS, "-m", _QUICK_UNIT),
    "quick-stores": pytest(*STORES, "-m", "not thorough and not soak"),
    "quick-story": in_machines(MAIN, VM, "-m", "quick", *ONE_LAB),
}
ALONE: dict[str, Suite] = {
    "lint": lint,
    **QUICK,
    "unit": pytest(*UNIT, "-n", str(UNIT_WORKERS), *_BY_FILE),
    "stores": pytest(*STORES, "-m", "not soak"),
    "pairs": boot_pairs,
    "newest-python": on_newest_python(QUICK["quick-unit"], program("tools.simulation", "--seeds", "10", "--jobs", "1")),
}
# The longest suites come first, so that both lanes end at about the same time.
CI: dict[str, Suite] = {
    **{f"ci-{area}": in_machines(MAIN, f"{VM}/{area}", "-m", "ci") for area in areas.having(areas.CI)},
    "ci-chaos": pytest("tests/chaos", "--steps", str(CI_STEPS)),
    "ci-newer": in_machines(NEWER, *STORY, "-m", "quick"),
    "ci-simulation": pytest("tests/simulation", "-m", "not soak"),
    "ci-cluster": pytest("tests/cluster", "-m", "ci"),
    "thorough-unit": pytest(*UNIT, "-n", "2", *_BY_FILE, "-m", f"not ({_QUICK_UNIT})"),
    "ci-packages": pytest("tests/packages", "-m", "not soak"),
    "screens": pytest("tests/screens"),
    "ci-model": pytest("tests/model"),
}
SOAK_CASES = {f"soak-{area}": in_machines(MAIN, f"{VM}/{area}", "-m", "soak") for area in areas.having("soak")}
SIDE_BY_SIDE: dict[str, Suite] = {
    **CI,
    **{f"ci-{series}": in_machines(series, *STORY, "-m", "quick") for series in OTHERS},
    **SOAK_CASES,
    **{
        f"vm-{series}-{area}": in_machines(series, f"{VM}/{area}", "-m", "not soak")
        for series in kernels.SERIES
        for area in areas.names()
    },
    **{f"vm-{series}": in_machines(series, *PLAIN, "--machines", "pair", workers=2) for series in kernels.SERIES},
    **{f"story-{series}": in_machines(series, VM, "-m", "quick") for series in kernels.SERIES},
    "labs": in_machines(MAIN, *PLAIN, "--machines", "own"),
    **{f"labs-{series}": in_machines(series, *PLAIN, "--machines", "own") for series in OTHERS},
    "debian": in_machines(MAIN, *(f"{VM}/{area}" for area in DEBIAN)),
    "long-volumes": in_machines(MAIN, VM, "-m", "soak"),
    "chaos": pytest("tests/chaos"),
    "long-chaos": pytest("tests/chaos", "--steps", "500"),
    "cluster": pytest("tests/cluster", f"--ignore={SANLOCK}"),
    **{f"cluster-{release}": pytest("tests/cluster", "--release", release) for release in RELEASES},
    "sanlock": pytest(SANLOCK),
    "sanlock-faults": pytest(*STORES, "-m", "soak", f"--ignore={KUBERNETES}"),
    "kubernetes-faults": pytest(KUBERNETES, "-m", "soak"),
    "model": model,
    "site": pytest("tests/site"),
    "packages": pytest("tests/packages"),
    "simulation": pytest("tests/simulation"),
    "long-simulation": program("tools.simulation", "--seeds", "500", "--jobs", "1"),
}
WITHOUT_MACHINES = (
    "cluster",
    "ci-cluster",
    "model",
    "ci-model",
    "simulation",
    "ci-simulation",
    "long-simulation",
    "screens",
    "site",
    "packages",
    "ci-packages",
    "sanlock-faults",
    "kubernetes-faults",
    "thorough-unit",
)
WITH_MACHINES = {name for name in SIDE_BY_SIDE if not name.startswith(WITHOUT_MACHINES)}
SUITES: dict[str, Suite] = ALONE | SIDE_BY_SIDE
# A run that is cut short has then tried what matters most.
_SOAKED_FIRST = ("story", "gate", "uses", "failures", "fencing", "disks", "volumes", "operations", "lives", "san")
TIERS: dict[str, tuple[str, ...]] = {
    "quick": ("lint", *QUICK),
    "all": ("lint", "quick-unit", "stores", "pairs", *CI),
    "soak": (
        *("lint", "unit", "stores", "pairs", "newest-python", "long-simulation"),
        *(f"vm-{MAIN}-{area}" for area in dict.fromkeys((*_SOAKED_FIRST, *areas.names()))),
        *("long-chaos", "kubernetes-faults", *SOAK_CASES),
        *(f"vm-{series}-{area}" for series in OTHERS for area in areas.names() if area not in DEBIAN),
        *("cluster", *(f"cluster-{release}" for release in RELEASES if release != HERE)),
        *("sanlock", "sanlock-faults", "model", "simulation", "packages", "screens", "site"),
    ),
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
