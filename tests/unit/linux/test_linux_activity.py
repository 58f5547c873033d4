# SPDX-License-Identifier: GPL-2.0-or-later
"""A slow process is told from a stuck one."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import pytest
from lab_subjects import SLOW, STUCK, subject
from lab_waiting import wait_for

from enforcer.linux.activity import ActivityMonitor, ThreadStats, read_threads

MS = 1_000_000
ASLEEP = ThreadStats()
AT_THE_GIL = ThreadStats(cpu_ns=5 * MS, sleeps=190)


@pytest.mark.parametrize("how", [*SLOW, *STUCK])
def test_a_real_process_is_judged_by_its_main_thread(how: str) -> None:
    with subject({**SLOW, **STUCK}[how]) as child:
        activity = ActivityMonitor(child.pid)

        def judged_rightly() -> bool:
            time.sleep(0.03)
            return activity.has_progressed() == (how in SLOW)

        wait_for(lambda: all(judged_rightly() for _ in range(4)))


@pytest.mark.parametrize(
    ("threads", "works"),
    [
        pytest.param([ThreadStats(runnable=True)], True, id="gets no CPU at all"),
        pytest.param([ThreadStats(cpu_ns=MS, queued_ns=900 * MS, sleeps=3)], True, id="gets little CPU"),
        pytest.param([ThreadStats(paging=True)], True, id="waits for one page"),
        pytest.param([ThreadStats(major_faults=20, sleeps=20)], True, id="waits for many pages"),
        pytest.param([ThreadStats(cpu_ns=9 * MS, sleeps=90, transfers=90)], True, id="serves others first"),
        pytest.param([AT_THE_GIL, ThreadStats(paging=True)], True, id="the GIL's holder waits for a page"),
        pytest.param([AT_THE_GIL, ThreadStats(runnable=True)], True, id="the GIL's holder gets no CPU"),
        pytest.param([ThreadStats(cpu_ns=200 * MS, sleeps=9000)] * 4, True, id="the GIL goes round"),
        pytest.param([AT_THE_GIL] * 20 + [ASLEEP], False, id="the GIL's holder sleeps"),
        pytest.param([ASLEEP, ThreadStats(paging=True)], False, id="only another thread waits for a page"),
        pytest.param([ThreadStats(cpu_ns=MS, sleeps=10), ThreadStats(runnable=True)], False, id="polls for a lock"),
        pytest.param([], False, id="gone"),
    ],
)
def test_one_second_of_a_process(threads: list[ThreadStats], works: bool) -> None:
    looks = [dict(enumerate([ASLEEP] * len(threads), 7)), dict(enumerate(threads, 7))]
    activity = ActivityMonitor(7, lambda _pid: looks.pop(0), itertools.count(0, 1000 * MS).__next__)
    assert not activity.has_progressed()
    assert activity.has_progressed() is works


@pytest.mark.parametrize(
    ("wchan", "paging"), [("folio_wait_bit_common", True), ("__refrigerator", False), ("bdev_open", False)]
)
def test_state_d_counts_only_as_a_wait_for_pages(tmp_path: Path, wchan: str, paging: bool) -> None:
    """This kernel has neither ``schedstat`` nor ``io``."""
    task = tmp_path / "7/task/7"
    task.mkdir(parents=True)
    (task / "stat").write_text("7 (a) R) D" + " 0" * 30)
    (task / "status").write_text("voluntary_ctxt_switches:\t3\nnonvoluntary_ctxt_switches:\t4\n")
    (task / "wchan").write_text(wchan)
    assert read_threads(7, str(tmp_path)) == {7: ThreadStats(paging=paging, sleeps=3)}
