# SPDX-License-Identifier: GPL-2.0-or-later
"""Suites that pytest or a program runs, and what they count."""

from __future__ import annotations

import tempfile
import time
import xml.etree.ElementTree as ElementTree
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tools.test import soak
from tools.test.children import ROOT, Terminal

STARVED = "starved"  # the property of a failed case whose nodes waited for a CPU
UNJUDGED = "unjudged"  # the property of a case that passed while a promised time could not be judged; it says which
IN_VM = "tests.vm."  # how JUnit begins the name of a file in tests/vm
NO_TESTS = 5  # an exit code of pytest


class Counts(NamedTuple):
    """What a suite has counted."""

    passed: int
    failed: tuple[str, ...]
    skipped: tuple[str, ...] = ()
    starved: tuple[str, ...] = ()  # cases that failed because their nodes waited for a CPU, perhaps
    unjudged: tuple[str, ...] = ()  # cases that passed, each with the promised time that could not be judged
    files: tuple[tuple[str, float], ...] = ()  # the seconds of each file of tests/vm, named AREA/FILE


Suite = Callable[[Terminal, Sequence[str]], Counts]


def case_of(what: str) -> str:
    """The name of a case, from what is said of it."""
    return what.partition(": ")[0]


def counted(report: bytes) -> Counts:
    """The counts in a JUnit report; an error in a fixture is a failure."""
    passed, failed, skipped, starved = 0, list[str](), list[str](), list[str]()
    unjudged, files = list[str](), defaultdict[str, float](float)
    for case in ElementTree.fromstring(report).iter("testcase"):
        if (module := case.get("classname", "")).startswith(IN_VM):
            files["/".join(module.split(".")[2:4]) + ".py"] += float(case.get("time", 0))
        wrong = [*case.iterfind("failure"), *case.iterfind("error")]
        left = case.find("skipped")
        found = wrong[0] if wrong else left
        why = " ".join(found.get("message", "").split()) if found is not None else ""
        name = f"{case.get('classname')}::{case.get('name')}: {why}"
        if wrong:
            failed.append(name)
            if case.find(f"properties/property[@name='{STARVED}']") is not None:
                starved.append(case_of(name))
        elif left is not None:
            skipped.append(name)
        else:
            passed += 1
            unjudged += [name + part.get("value", "") for part in case.iterfind(f"*/property[@name='{UNJUDGED}']")]
    return Counts(passed, tuple(failed), tuple(skipped), tuple(starved), tuple(unjudged), tuple(files.items()))


def pytest(*what: str) -> Suite:
    """A suite that pytest runs. One that could not run, or holds no test at all, has failed."""
    words = " ".join(what)

    def suite(terminal: Terminal, more: Sequence[str]) -> Counts:
        record = ("-p", "tools.test.soak_plugin", f"--soak-suite={terminal.recorded}", f"--soak-words={words}")
        return _whole([_run(terminal, [*what, *more, *(record if terminal.recorded else ())])], words)

    return suite


def program(module: str, *words: str, only_imports: bool = False) -> Suite:
    """A suite of one test, which ``python -m`` runs. With ``only_imports`` it uses no more of the product than that."""
    path = module.replace(".", "/")
    file = f"{path}/__main__.py" if (ROOT / path).is_dir() else f"{path}.py"

    def suite(terminal: Terminal, _more: Sequence[str]) -> Counts:
        name = terminal.recorded
        record = soak.Record(ROOT, name, " ".join(words), only_imports=only_imports) if name else None
        if record and (passed := record.passed(file)):
            terminal.say(soak.spared([passed]))
            return Counts(0, ())
        began = time.monotonic()
        if terminal.run(["-m", module, *words]):
            return Counts(0, (f"python -m {module}",))
        if record:
            record.add(file, time.monotonic() - began, [], terminal.say)
        return Counts(1, ())

    return suite


def in_shares(directories: Sequence[Path], shares: int, *what: str) -> Suite:
    """A suite of many short tests, whose files are dealt out to several runs of pytest.

    With pytest-xdist each process would load every file, and report each test to one more process. For short tests
    that is a third of the work.
    """

    def suite(terminal: Terminal, more: Sequence[str]) -> Counts:
        if more:  # they may name a file, which each share would run
            return pytest(*map(str, directories), *what)(terminal, more)
        files = sorted(str(file) for directory in directories for file in directory.rglob("test_*.py"))

        def share(number: int) -> tuple[int, Counts]:
            own = replace(terminal, label=f"{number + 1} of {shares}", abrupt=True)
            return _run(own, ["-q", *files[number::shares], *what])

        with ThreadPoolExecutor(shares) as pool:
            return _whole(list(pool.map(share, range(min(shares, len(files))))), " ".join(map(str, directories)))

    return suite


def _run(terminal: Terminal, arguments: Sequence[str]) -> tuple[int, Counts]:
    """Exit code and counts of one run. Raises Interrupted."""
    with tempfile.TemporaryDirectory() as place:
        report = Path(place) / "report.xml"
        code = terminal.run(["-m", "pytest", f"--junitxml={report}", *arguments])
        try:
            return code, counted(report.read_bytes())
        except (OSError, ElementTree.ParseError):
            return code, Counts(0, (f"pytest ended with exit code {code}, and without a report",))


def _whole(runs: Sequence[tuple[int, Counts]], name: str) -> Counts:
    """The sum of several runs. A run without tests fails only if no run had any."""
    fine = (0, NO_TESTS) if any(code != NO_TESTS for code, _ in runs) else (0,)
    whole = Counts(0, ())
    for code, found in runs or [(NO_TESTS, whole)]:
        ended = () if code in fine else (f"pytest {name} ended with exit code {code}",)
        whole = Counts(
            whole.passed + found.passed,
            whole.failed + (found.failed or ended),
            whole.skipped + found.skipped,
            whole.starved + found.starved,
            whole.unjudged + found.unjudged,
            whole.files + found.files,
        )
    return whole
