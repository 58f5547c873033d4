# SPDX-License-Identifier: GPL-2.0-or-later
"""Limits that follow the machine: time without a CPU does not count, and what hangs ends all the same."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator

import pytest

from tools.lab import pace

BUSY = ("sh", "-c", "while :; do :; done")


@pytest.fixture(autouse=True)
def ordinary_machine() -> Iterator[None]:
    yield
    pace.learn(pace.WORK_S)


@pytest.fixture
def starved() -> Iterator[None]:
    """A process of the lab that shares one CPU with another busy one, so that it waits for half of the time."""
    cpu = str(min(os.sched_getaffinity(0)))
    both = [subprocess.Popen(["taskset", "-c", cpu, *BUSY]) for _ in range(2)]
    pace.watch(both[0])
    time.sleep(0.1)
    yield
    for process in both:
        process.kill()
        process.wait()


def test_a_limit_is_over_after_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace.Watch, "starved_s", lambda _: 0.0)
    long, short = pace.Limit(3600), pace.Limit(0.05)
    time.sleep(0.06)
    assert 0 < long.left_s() < 3600 and not long.over()
    assert short.over()


def test_on_slower_cores_a_limit_is_longer() -> None:
    pace.learn(3 * pace.WORK_S)
    assert pace.slowness() == pytest.approx(3)
    limit = pace.Limit(10)
    assert 20 < limit.left_s() <= 30


@pytest.mark.thorough
def test_time_in_which_the_lab_got_no_cpu_does_not_count(starved: None) -> None:
    limit = pace.Limit(0.3)
    time.sleep(0.32)
    assert not limit.over()


def test_what_never_comes_ends_on_a_busy_machine_too(starved: None) -> None:
    with pytest.raises(pace.TooLate, match="no answer"):
        pace.until(0.05, lambda: False, "no answer", every_s=0.01)


def test_what_is_waited_for_is_returned() -> None:
    answers = iter(["", "", "here"])
    assert pace.until(5, lambda: next(answers), "never", every_s=0) == "here"


@pytest.mark.thorough
def test_too_slow_is_too_slow_unless_the_cpu_was_missing(starved: None) -> None:
    during = pace.Watch()
    assert pace.judged(0.9, 1.0, during)
    assert not pace.judged(60, 1.0, during)
    time.sleep(0.4)
    assert pace.undecided() == ""
    assert pace.judged(1.05, 1.0, during)
    assert "too busy to judge it" in pace.undecided()
