# SPDX-License-Identifier: GPL-2.0-or-later
"""How the tier ``all`` keeps to its time: what it prepares, and what it leaves out."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from tools import budget, pairs
from tools import test as runner
from tools.chaos import session
from tools.chaos.plan import plan
from tools.children import ROOT, Terminal
from tools.lab.vm import CommandFailed
from tools.suites import Counts

pytestmark = pytest.mark.thorough


def test_slower_cores_have_less_time_for_what_may_be_left_out() -> None:
    times = [budget.optional_s(slower) for slower in (1.0, 1.5, 2.0, 9.0)]
    assert times == sorted(times, reverse=True) and times[0] > 0 == times[-1]


@pytest.mark.parametrize(
    ("ends", "share", "now", "until"),
    [
        (2000, 0.25, 1000, 1250),
        (2000, 0.25, 1500, 1750),
        (2000, 0.25, 1900, 2000),
        (2000, 1, 1300, 2000),
        (900, 1, 1000, 900),
    ],
)
def test_a_suite_gets_its_share_from_when_it_begins_but_no_time_after_the_end(ends, share, now, until) -> None:
    assert budget.Budget(1000, ends).until(share, now) == until


def limits_of(tier: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, float | None]:
    """Until when each suite may begin optional cases."""
    seen = {}

    def suite(name: str):
        return lambda terminal, _more: seen.update({name: terminal.until}) or Counts(1, ())

    monkeypatch.setattr(runner, "SUITES", {name: suite(name) for name in runner.SUITES})
    monkeypatch.setenv(runner.EXAMPLES, "all")
    assert runner.main([tier]) == 0
    return seen


def test_in_ci_no_suite_takes_the_time_of_those_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    ends = time.time() + 10_000
    monkeypatch.setenv(budget.UNTIL, str(ends))
    seen = limits_of("all", monkeypatch)
    assert all(seen[name] < ends - 4000 for name in ("vm-6.12", "chaos", "story-6.18", "story-newest", "model"))
    assert seen["labs"] == ends


def test_before_a_release_no_suite_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert set(limits_of("soak", monkeypatch).values()) == {None}


@pytest.mark.parametrize(
    ("until", "code"), [(0.0, 1), (time.time() + 10**6, 0), (None, 0)], ids=["over", "later", "none"]
)
def test_the_programs_of_a_suite_learn_whether_its_time_is_over(until, code, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(budget.UNTIL, raising=False)
    assert Terminal(until=until).run(["-c", "from tools import budget; exit(budget.over())"]) == code


def test_when_the_time_is_over_the_whole_model_is_left_out_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "pytest", lambda *_: lambda *_: Counts(7, ()))
    assert runner.model(Terminal(until=0), []) == Counts(7, (), (f"python -m tools.model: {budget.NO_TIME}",))


def test_chaos_goes_on_until_its_time_is_over_and_at_least_to_a_power_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(budget.UNTIL, "0")
    assert list(session.in_time(plan(138, 45)))[-1].fault.ends_boot
    monkeypatch.delenv(budget.UNTIL)
    for step in session.in_time(plan(138, 45)):
        if step.number == 20:
            monkeypatch.setenv(budget.UNTIL, "0")
    assert step.number == 20


def test_a_case_that_left_a_part_out_has_passed_and_the_part_is_named(tmp_path: Path) -> None:
    case = "from tools.suites import LEFT_OUT\ndef test_it(record_property): record_property(LEFT_OUT, 'step 9')\n"
    (tmp_path / "test_part.py").write_text(case)
    found = runner.pytest(str(tmp_path))(Terminal(), [])
    assert found.passed == 1 and [what.rpartition("::")[2] for what in found.skipped] == ["test_it: step 9"]


def test_the_files_of_the_cluster_take_turns_to_be_first() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-p", "no:cacheprovider", "tests/cluster"]
    around = {**os.environ, budget.UNTIL: "3", "PYTEST_ADDOPTS": ""}
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    files = sorted(path.name for path in ROOT.glob("tests/cluster/test_*.py"))
    assert (
        list(dict.fromkeys(re.findall(r"^tests/cluster/(\S+)::", said.stdout, re.MULTILINE))) == files[3:] + files[:3]
    )


def test_when_the_time_is_over_no_further_case_of_the_whole_suite_begins() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "tests/vm/test_85_figures.py"]
    around = {**os.environ, budget.UNTIL: "0", "PYTEST_ADDOPTS": ""}  # the runner's own options are not for it
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    assert said.returncode == 0 and "no time left on this machine" in said.stdout
    assert re.search(r"^\d+ skipped in", said.stdout, re.MULTILINE), said.stdout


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
    files = list(dict.fromkeys(re.findall(r"^tests/vm/test_(\d\d\w+)", said.stdout, re.MULTILINE)))
    assert [name[:2] for name in files[:6]] == ["10", "12", "14", "20", "50", "60"]
    assert files[-2:] == ["90_story", "95_watch"]
    between = files[6:-2]
    in_order = sorted(between)
    begins = in_order.index(between[0])
    assert begins > 0 and between == in_order[begins:] + in_order[:begins]
