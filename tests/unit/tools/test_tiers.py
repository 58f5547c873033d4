# SPDX-License-Identifier: GPL-2.0-or-later
"""The tiers hold the same cases on every machine; a slow machine changes only how they are run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from lab_waiting import LONG_S

from tools.lab.machines.vm import CommandFailed
from tools.test import __main__ as runner
from tools.test import areas, lanes, newest_python, pairs, schedule, suites, tiers
from tools.test.children import ROOT, Terminal
from tools.test.suites import Counts

pytestmark = pytest.mark.thorough

RELEASED = """lint quick-unit quick-stores quick-story unit stores pairs vm-6.12 vm-6.18 vm-newest labs labs-6.18
labs-newest story-6.12 story-6.18 story-newest debian long-volumes cluster cluster-bookworm cluster-trixie
sanlock model chaos long-chaos screens packages quick all soak vm"""


@pytest.fixture(autouse=True)
def two_quick_cores(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(lanes, "_CGROUP", tmp_path)
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: 1.0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 4 << 20, "SC_PAGE_SIZE": 4096}.get)


@pytest.mark.parametrize(
    ("cores", "slower", "minutes", "pairs"),
    [(2, 1.0, 6, 2), (2, 2.0, 6, 1), (2, 1.0, 12, 1), (4, 2.0, 6, 2), (1, 1.0, 0, 1), (3, 1.0, 6, 3), (64, 1.0, 6, 4)],
)
def test_each_pair_needs_memory_and_a_core_that_is_quick_now_and_was_so(cores, slower, minutes, pairs, monkeypatch):
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: slower)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
    assert schedule.pairs_at_a_time(60 * minutes) == pairs


@pytest.mark.parametrize(
    ("file", "limit", "pairs"),
    [("cpu.max", "150000 100000", 2), ("cpu.max", "max 100000", 4), ("memory.max", 13 << 30, 3)],
)
def test_the_limits_of_a_container_count(file, limit, pairs, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    (tmp_path / file).write_text(f"{limit}\n")
    assert lanes.pairs() == pairs


def test_four_quick_cores_run_four_suites_at_a_time(monkeypatch) -> None:
    together = threading.Barrier(4, timeout=LONG_S)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4)))
    monkeypatch.setattr(tiers, "SUITES", dict.fromkeys(tiers.SUITES, lambda *_: Counts(together.wait(), ())))
    assert runner.main(["vm-6.12", "chaos", "story-6.18", "labs"]) == 0


@pytest.mark.parametrize(("slower", "beside"), [(1.0, "chaos"), (2.0, "model")])
def test_on_slow_cores_only_a_suite_without_machines_runs_beside_a_pair(slower, beside, monkeypatch) -> None:
    both, together = threading.Barrier(2), []

    def suite(terminal, _more):
        if len(together) < 2:
            together.append(terminal.label)
            both.wait(LONG_S)
        return Counts(1, ())

    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: slower)
    monkeypatch.setattr(tiers, "SUITES", dict.fromkeys(tiers.SUITES, suite))
    assert runner.main(["vm-6.12", "chaos", "story-6.18", "model"]) == 0
    assert set(together) == {"vm-6.12", beside}


def commands(words: list[str], monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The command lines that a run would start. None starts."""
    seen = []
    monkeypatch.setenv(runner.EXAMPLES, "all")
    monkeypatch.setattr(suites, "_run", lambda _, given: seen.append(" ".join(given)) or (0, Counts(1, ())))
    monkeypatch.setattr(Terminal, "run", lambda _, given: seen.append(" ".join(given)) or 0)
    monkeypatch.setattr(newest_python, "_environment", lambda _: sys.executable)
    monkeypatch.setattr(tiers.kernels, "newest", lambda series: SimpleNamespace(version=series))
    assert runner.main(words) == 0
    return sorted(seen)


def test_ci_starts_the_same_commands_on_quick_and_on_slow_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = commands(["all"], monkeypatch)
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: 8.0)
    assert commands(["all", "--spent", "3000"], monkeypatch) == quick
    assert {"tests/vm/story -m ci --kernel 6.12", "tests/chaos --steps 7", "tests/cluster -m ci"} < {*quick}
    assert not [line for line in quick if "tools.model" in line]


def test_ci_runs_each_unit_test_once(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = [line.split(" -m ") for line in commands(["all"], monkeypatch) if "tests/unit" in line]
    *shares, (folder, rest) = runs
    files = [file for share, _ in shares for file in share.split(f" {ROOT}/")[1:]]
    assert sorted(ROOT / file for file in files) == sorted(
        file for top in ("unit", "compat") for file in (ROOT / "tests" / top).rglob("test_*.py")
    )
    assert folder.startswith("tests/unit tests/compat -n") and {f"not ({marks})" for _, marks in shares} == {rest}


def test_soak_runs_each_area_on_each_kernel_but_whole_systems_and_long_cases_on_one(monkeypatch) -> None:
    monkeypatch.setattr("tools.test.soak.can_record", lambda _: False)
    seen = commands(["soak"], monkeypatch)
    for area in areas.names():
        kernels = [line.split()[-1] for line in seen if line.startswith(f"tests/vm/{area} -m not soak")]
        assert kernels == (
            ["6.12"] if area in ("systems", "servers", "kubernetes", "pacemaker") else ["6.12", "6.18", "newest"]
        )
    assert {line.split()[-1] for line in seen if line.startswith("tests/vm") and "-m soak" in line} == {"6.12"}
    assert any(line.startswith("tests/stores") and line.endswith("-m soak") for line in seen)
    assert {"-m tools.model --jobs 1", "-m tools.simulation --seeds 500 --jobs 1"} < {*seen}


def test_soak_runs_the_quick_unit_tests_and_ten_seeds_on_the_newest_python(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    monkeypatch.setattr(newest_python, "_environment", lambda _: "/newest")
    monkeypatch.setattr(
        suites, "_run", lambda there, given: seen.append((there.python, given[-1])) or (0, Counts(1, ()))
    )
    monkeypatch.setattr(Terminal, "run", lambda there, given: seen.append((there.python, " ".join(given))) or 1)
    assert "newest-python" in tiers.TIERS["soak"] and "newest-python" not in tiers.TIERS["all"]
    assert tiers.SUITES["newest-python"](Terminal(recorded="newest-python"), ()).failed == (
        "python -m tools.simulation",
    )
    assert set(seen) == {
        ("/newest", "not thorough and not hypothesis"),
        ("/newest", "-m tools.simulation --seeds 10 --jobs 1"),
    }


def test_without_the_newest_python_its_suite_fails_and_names_the_remedy(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("LAB_PYTHON", raising=False)
    (why,) = tiers.SUITES["newest-python"](Terminal(), ()).failed
    assert "install micromamba, or set LAB_PYTHON" in why


def test_each_released_name_of_a_suite_or_tier_still_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.test.soak.can_record", lambda _: False)
    assert [name for name in RELEASED.split() if not commands([name], monkeypatch)] == []


def test_only_areas_with_ci_cases_are_in_ci_and_the_longest_comes_first(tmp_path: Path) -> None:
    for area, text in {"a": "@pytest.mark.ci", "b": "pytestmark = pytest.mark.quick", "c": "# mark.ci"}.items():
        (tmp_path / area).mkdir()
        (tmp_path / area / "test_it.py").write_text(text)
    (tmp_path / "__pycache__").mkdir()
    assert areas.names(tmp_path) == ["a", "b", "c"] and areas.having(areas.CI, tmp_path) == ["a", "b"]
    (tmp_path / "seconds.toml").write_text('most = 9\n[seconds]\n"a/test_it.py" = 1\n"b/test_it.py" = 2\n')
    assert areas.having(areas.CI, tmp_path) == ["b", "a"]


def test_listing_a_tier_runs_nothing(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert commands(["--list", "vm"], monkeypatch) == []
    assert capsys.readouterr().out.split() == ["vm-6.12", "vm-6.18", "vm-newest"]


STAND_INS = """
import sys
from tools.test import __main__ as test
from tools.test import tiers
from tools.test.suites import Counts

def hangs(terminal, more):
    if sys.argv[1] == "repeat" and not more:
        return Counts(0, ("test_a::x: late",), (), ("test_a::x",))
    naps = "[time.sleep(0.1) for _ in range(6000)]"  # one long sleep can miss a signal that comes as it begins
    return Counts(terminal.run(["-c", f"import time; print('hangs', flush=True); {naps}"]), ())

tiers.SUITES = {"a": lambda *_: Counts(3, ()), "b": hangs, "c": lambda *_: Counts(1, ())}
tiers.TIERS["all"] = ("a", "b", "c")
sys.exit(test.main(sys.argv[2:]))
"""


def test_at_its_limit_ci_stops_fails_and_names_the_unfinished_suites() -> None:
    command = [sys.executable, "-c", STAND_INS, "once", "all", "--spent", str(85 * 60 - 3)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=LONG_S)
    *_, first, second, _, last = (" ".join(line.split()) for line in done.stdout.splitlines())
    assert (first, second) == ("b not finished after 85 minutes", "c not finished after 85 minutes")
    assert (done.returncode, last) == (1, "3 passed, 2 failed")


def test_ctrl_c_reaches_a_file_that_runs_again() -> None:
    command = [sys.executable, "-c", STAND_INS, "repeat"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as parent:
        assert "hangs\n" in parent.stdout
        parent.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in parent.communicate(timeout=LONG_S)[1] and parent.returncode == 130


def report(*cases: tuple[str, float, str]) -> Counts:
    """The counts of cases in ``tests/vm/gate``, each given by its file, its seconds and its content."""
    rows = (f'<testcase classname="tests.vm.gate.{f}" name="x" time="{s}">{text}</testcase>' for f, s, text in cases)
    return suites.counted(f"<testsuite>{''.join(rows)}</testsuite>".encode())


def having(name: str, value: str = "") -> str:
    return f'<properties><property name="{name}" value="{value}"/></properties>'


def test_a_case_with_a_time_that_was_not_judged_has_passed_and_is_named(monkeypatch, capsys) -> None:
    found = report(("test_a", 1, having(suites.UNJUDGED, "3 s instead of 2 s")))
    monkeypatch.setattr(tiers, "SUITES", {"labs": lambda *_: found})
    assert runner.main(["labs"]) == 0
    said = capsys.readouterr().out
    assert "tests.vm.gate.test_a::x: 3 s instead of 2 s" in said and "skipped:" not in said
    assert said.endswith("\n1 passed, 0 failed\n")


def test_ci_prints_the_seconds_of_each_file_and_a_repeat_replaces_the_first_run(monkeypatch, capsys) -> None:
    starved = ("test_b", 90, f"{having(suites.STARVED)}<failure/>")
    first = report(("test_a", 1.5, ""), ("test_a", 2.5, ""), ("test_b", 1, having(suites.UNJUDGED, "slow")), starved)
    second = report(("test_b", 1, ""), ("test_b", 6, ""))
    monkeypatch.setattr(tiers, "SUITES", {"ci-gate": lambda _, more: second if more else first})
    assert runner.main(["ci-gate"]) == 0
    said = capsys.readouterr().out
    assert '"gate/test_a.py" = 4\n"gate/test_b.py" = 7\n' in said
    assert "slow" not in said and said.endswith("\n4 passed, 0 failed\n")


@pytest.mark.parametrize(
    ("error", "again"),
    [
        ("StoreUnavailable('no answer within 0.7 s')", True),
        ("StoreUnavailable('the store went back in time')", False),
        ("AssertionError('granted within 1 s')", False),
    ],
)
def test_without_a_cpu_a_test_of_the_stores_runs_again_only_if_it_was_late(error, again, tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(
        f"import sys\nsys.path += {sys.path!r}\n"
        "from tests.stores.conftest import *\nfrom tools.lab import pace\npace.Case.starved = lambda _: True\n"
    )
    (tmp_path / "test_it.py").write_text(f"from enforcer.util.errors import *\ndef test_it(): raise {error}\n")
    found = suites.pytest(str(tmp_path))(Terminal(), [])
    assert "::test_it: " in found.failed[0] and bool(found.starved) is again


def test_a_pair_that_does_not_come_up_is_named_and_the_others_are_saved(capsys: pytest.CaptureFixture[str]) -> None:
    def late():
        raise CommandFailed("enforcerd is not ready")

    pairs.save({"one": late, "two": nullcontext})
    first, second = capsys.readouterr().out.splitlines()
    assert "one: not saved" in first and "enforcerd is not ready" in first and "two: saved" in second
