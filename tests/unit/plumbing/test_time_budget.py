# SPDX-License-Identifier: GPL-2.0-or-later
"""How the tier ``all`` keeps to its time: what it prepares, and what it leaves out."""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from itertools import groupby
from pathlib import Path

import pytest
from lab_waiting import LONG_S

from tools import budget, pairs, schedule, suites, tiers
from tools import test as runner
from tools.chaos import session
from tools.chaos.plan import plan
from tools.children import ROOT, Terminal
from tools.lab.vm import CommandFailed
from tools.suites import Counts

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("took", "left"), [(5, 32), (8, 29), (15, 15), (23, 0), (50, 0)])
def test_the_longer_the_first_suites_took_the_fewer_minutes_are_left_for_optional_cases(took, left) -> None:
    assert budget.Budget.after(1000, 1000 + 60 * took).left_s == 60 * left


@pytest.mark.parametrize(
    ("ends", "share", "now", "until"),
    [
        (2000, 0.25, 1000, 1250),
        (2000, 0.25, 1500, 1750),
        (2000, 0.25, 1900, 2000),
        (2000, None, 1300, 2000),
        (900, 1, 1000, 900),
    ],
)
def test_a_suite_gets_its_share_from_when_it_begins_but_no_time_after_the_end(ends, share, now, until) -> None:
    assert budget.Budget(1000, ends).until(share, now) == until


@pytest.fixture(autouse=True)
def two_quick_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: 1.0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})


@pytest.mark.parametrize(
    ("cores", "slower", "minutes", "too_slow"),
    [(2, 1.0, 8, False), (2, 2.0, 8, True), (2, 1.0, 16, True), (4, 2.0, 8, False), (1, 1.0, 0, True)],
)
def test_two_pairs_need_cores_that_are_quick_now_and_were_so_before(cores, slower, minutes, too_slow, monkeypatch):
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: slower)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
    assert schedule.too_slow_for_two_pairs(60 * minutes) is too_slow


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


def limits_of(tier: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, float | None]:
    """Until when each suite may begin optional cases."""
    seen = {}

    def suite(name: str):
        return lambda terminal, _more: seen.update({name: terminal.until}) or Counts(1, ())

    monkeypatch.setattr(tiers, "SUITES", {name: suite(name) for name in tiers.SUITES})
    monkeypatch.setenv(runner.EXAMPLES, "all")
    assert runner.main([tier]) == 0
    return seen


def test_in_ci_no_suite_takes_the_time_of_those_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = limits_of("all", monkeypatch)
    ends = seen["labs"]
    assert ends < time.time() + 45 * 60
    assert all(seen[name] < ends - 15 * 60 for name in ("vm-6.12", "chaos", "story-6.18", "story-newest", "model"))


def test_with_one_pair_at_a_time_the_shares_fit_into_one_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.lab.pace.slower_here", lambda: 2.0)
    seen, now = limits_of("all", monkeypatch), time.time()
    assert sum(seen[name] - now for name in tiers.SHARES) < seen["labs"] - now


def test_a_file_that_runs_again_has_time_for_all_but_what_was_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    left, asked = (f"vm.test_a::y: {budget.NO_TIME}", "vm.test_a::z: not judged", f"vm.test_b::y: {budget.NO_TIME}"), []

    def labs(terminal, more):
        asked.append((terminal.until, more))
        return Counts(2, (), left[:1]) if more else Counts(0, ("vm.test_a::x: late",), left, ("vm.test_a::x",))

    monkeypatch.setattr(tiers, "SUITES", dict.fromkeys(tiers.SUITES, lambda *_: Counts(1, ())) | {"labs": labs})
    schedule.run(tiers.TIERS["all"], [], done := [])
    assert asked[1] == (math.inf, ["-n", "0", "-k", "test_a.py", "--no-time-for=vm.test_a::y"])
    assert [(o.passed, len(o.skipped)) for o in done if o.suite == "labs"] == [(2, 2)]


def test_before_a_release_no_suite_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert set(limits_of("soak", monkeypatch).values()) == {None}


@pytest.mark.parametrize(
    ("until", "code"), [(0.0, 1), (time.time() + 10**6, 0), (None, 0)], ids=["over", "later", "none"]
)
def test_the_programs_of_a_suite_learn_whether_its_time_is_over(until, code, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(budget.UNTIL, raising=False)
    assert Terminal(until=until).run(["-c", "from tools import budget; exit(budget.over())"]) == code


def test_when_the_time_is_over_the_whole_model_is_left_out_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiers, "pytest", lambda *_: lambda *_: Counts(7, ()))
    assert tiers.model(Terminal(until=0), []) == Counts(7, (), (f"python -m tools.model: {budget.NO_TIME}",))


def test_chaos_goes_on_until_its_time_is_over_and_at_least_to_a_power_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(budget.UNTIL, "0")
    assert list(session.in_time(plan(session.CI_SEED, 45)))[-1].fault.ends_boot
    monkeypatch.delenv(budget.UNTIL)
    for step in session.in_time(plan(138, 45)):
        if step.number == 20:
            monkeypatch.setenv(budget.UNTIL, "0")
    assert step.number == 20


def test_a_case_that_left_a_part_out_has_passed_and_the_part_is_named(tmp_path: Path) -> None:
    case = "from tools.suites import LEFT_OUT\ndef test_it(record_property): record_property(LEFT_OUT, 'step 9')\n"
    (tmp_path / "test_part.py").write_text(case)
    found = suites.pytest(str(tmp_path))(Terminal(), [])
    assert found.passed == 1 and [what.rpartition("::")[2] for what in found.skipped] == ["test_it: step 9"]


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
        "import sys\nsys.path.append('tests/stores')\n"
        "from tests.stores.conftest import *\nfrom tools.lab import pace\npace.Case.starved = lambda _: True\n"
    )
    (tmp_path / "test_it.py").write_text(f"from enforcer.model.errors import *\ndef test_it(): raise {error}\n")
    found = suites.pytest(str(tmp_path))(Terminal(), [])
    assert "::test_it: " in found.failed[0] and bool(found.starved) is again


def test_the_files_of_the_cluster_take_turns_to_be_first() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-p", "no:cacheprovider", "tests/cluster"]
    around = {**os.environ, "PYTEST_ADDOPTS": ""}
    files = sorted(path.name for path in ROOT.glob("tests/cluster/test_*.py"))
    around[budget.UNTIL] = str(len(files) * 10**10 + 3)
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    assert (
        list(dict.fromkeys(re.findall(r"^tests/cluster/(\S+)::", said.stdout, re.MULTILINE))) == files[3:] + files[:3]
    )


def begun(until: str, *arguments: str) -> set[str]:
    """Which cases in virtual machines would begin. None does: pytest only plans them."""
    command = [sys.executable, "-m", "pytest", "-qrs", "--setup-plan", "-p", "no:cacheprovider", *arguments]
    around = {**os.environ, budget.UNTIL: until, "PYTEST_ADDOPTS": ""}  # the runner's own options are not for it
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    assert said.returncode == 0 and budget.NO_TIME in said.stdout, said.stdout
    return set(re.findall(r"::test_(\w+)\S* \(fixtures used", said.stdout))


FILES = [f"tests/vm/test_{name}.py" for name in ("12_selftest", "14_volumes", "60_races", "85_figures")]
SELFTEST = {
    "every_way_is_judged_refused_and_recorded_and_nothing_is_left",
    "no_disk_can_be_called_a_scratch_device",
}


def test_when_the_time_is_over_no_case_begins_that_is_marked_full_or_thorough() -> None:
    assert begun("0", *FILES) == {*SELFTEST, "types_without_a_device_never_fail_however_many_mount_at_once"}


def test_when_the_time_is_over_a_newer_kernel_gets_only_the_cases_marked_always() -> None:
    assert begun("0", *FILES, "--kernel", "6.18") == SELFTEST


def test_a_case_that_was_left_out_stays_so_when_its_file_runs_again() -> None:
    case = "no_disk_can_be_called_a_scratch_device"
    assert begun(
        "inf", FILES[0], "-m", "always", f"--no-time-for=tests.vm.test_12_selftest::test_{case}"
    ) == SELFTEST - {case}


def test_when_the_time_is_over_only_the_telling_cases_of_the_cluster_begin() -> None:
    command = [sys.executable, "-m", "pytest", "-qrs", "--setup-plan", "-p", "no:cacheprovider", "tests/cluster"]
    around = {**os.environ, budget.UNTIL: "0", "PYTEST_ADDOPTS": ""}
    said = {
        marks: subprocess.run([*command, "-m", marks], cwd=ROOT, env=around, capture_output=True, text=True).stdout
        for marks in ("telling", "not telling")
    }
    assert "deselected" in said["telling"] and "no time left" not in said["telling"]
    assert "SETUP" not in said["not telling"] and "no time left" in said["not telling"]


def test_a_pair_that_does_not_come_up_is_named_and_the_others_are_saved(capsys: pytest.CaptureFixture[str]) -> None:
    def late():
        raise CommandFailed("enforcerd is not ready")

    pairs.save({"one": late, "two": nullcontext})
    first, second = capsys.readouterr().out.splitlines()
    assert "one: not saved" in first and "enforcerd is not ready" in first and "two: saved" in second


def test_what_there_may_be_no_time_for_comes_last_and_begins_with_another_file_each_time() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-p", "no:cacheprovider", "tests/vm"]
    around = {**os.environ, budget.UNTIL: "3", "PYTEST_ADDOPTS": "-m 'not own_lab and not debian'"}
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    files = [name for name, _ in groupby(re.findall(r"^tests/vm/test_(\d\d\w+)", said.stdout, re.MULTILINE))]
    assert [name[:2] for name in files[:7]] == ["10", "12", "14", "20", "50", "60", "90"]
    in_order = sorted(files[7:])
    assert files[7:] == in_order[3:] + in_order[:3] and {"60_races", "95_watch"} < {*in_order}
