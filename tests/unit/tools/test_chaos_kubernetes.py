# SPDX-License-Identifier: GPL-2.0-or-later
"""The plan and the judge of the faults on Kubernetes."""

from __future__ import annotations

import pytest

from tools.chaos.kubernetes.__main__ import main
from tools.chaos.kubernetes.events import EVENTS
from tools.chaos.kubernetes.faults import FAULTS
from tools.chaos.kubernetes.judge import Broken, Judge
from tools.chaos.kubernetes.plan import plan


@pytest.mark.parametrize("seed", range(5))
def test_each_seed_has_every_event_and_every_fault(seed):
    assert {step.event for step in plan(seed)} == EVENTS.keys()
    assert {step.fault for step in plan(seed)} == FAULTS.keys()


def test_a_step_is_the_same_however_it_is_asked_for(capsys):
    assert plan(7, 40)[:5] == plan(7, 5) != plan(8, 5)
    assert main(["--seed", "7", "--only", "30", "--list"]) == 0
    assert capsys.readouterr().out == f"{plan(7, 40)[29]}\n"


@pytest.mark.parametrize("words", [["--steps", "0"], ["--only", "2", "-1"]])
def test_a_run_without_steps_does_not_pass(words, capsys):
    with pytest.raises(SystemExit):
        main(words)
    assert "from 1 on" in capsys.readouterr().err


def test_a_second_writer_is_remembered_after_both_have_ended():
    judge = Judge()
    judge.mounted("a", 1)
    judge.mounted("b", 1)
    judge.unmounts("b", 1)
    judge.goes_off("a")
    with pytest.raises(Broken, match="b has mounted disk 1 beside a"):
        judge.check()


def test_writers_may_follow_each_other():
    judge = Judge()
    judge.mounted("a", 1)
    judge.mounted("b", 2)
    judge.unmounts("a", 1)
    judge.mounted("b", 1)
    judge.goes_off("b")
    judge.mounted("b", 3)  # a late answer
    for disk in (1, 2, 3):
        judge.mounted("c", disk)
    judge.check()
