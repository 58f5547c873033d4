# SPDX-License-Identifier: GPL-2.0-or-later
"""How the tier ``all`` keeps to its time: what it prepares, and what it leaves out."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import nullcontext

import pytest

from tools import pairs
from tools import test as runner
from tools.children import ROOT
from tools.lab.vm import CommandFailed

pytestmark = pytest.mark.thorough


def test_slower_cores_have_less_time_for_what_may_be_left_out() -> None:
    times = [runner.time_for_full(slower) for slower in (1.0, 1.5, 2.0, 9.0)]
    assert times == sorted(times, reverse=True) and times[0] > 0 == times[-1]


def test_when_the_time_is_over_no_further_case_of_the_whole_suite_begins() -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "tests/vm/test_85_figures.py"]
    around = {**os.environ, runner.UNTIL: "0", "PYTEST_ADDOPTS": ""}  # the runner's own options are not for it
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    assert said.returncode == 0 and "no time left on this machine" in said.stdout
    assert re.search(r"^\d+ skipped in", said.stdout, re.MULTILINE), said.stdout


def test_when_the_time_is_over_only_the_telling_cases_of_the_cluster_begin() -> None:
    command = [sys.executable, "-m", "pytest", "-qrs", "--setup-plan", "-p", "no:cacheprovider", "tests/cluster"]
    around = {**os.environ, runner.UNTIL: "0", "PYTEST_ADDOPTS": ""}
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
    around = {**os.environ, runner.UNTIL: "3", "PYTEST_ADDOPTS": "-m 'not own_lab and not debian'"}
    said = subprocess.run(command, cwd=ROOT, env=around, capture_output=True, text=True)
    files = list(dict.fromkeys(re.findall(r"^tests/vm/test_(\d\d\w+)", said.stdout, re.MULTILINE)))
    assert [name[:2] for name in files[:6]] == ["10", "12", "14", "20", "50", "60"]
    assert files[-2:] == ["90_story", "95_watch"]
    between = files[6:-2]
    in_order = sorted(between)
    begins = in_order.index(between[0])
    assert begins > 0 and between == in_order[begins:] + in_order[:begins]
