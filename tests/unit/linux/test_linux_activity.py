# SPDX-License-Identifier: GPL-2.0-or-later
"""A slow process is told from a stuck one."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import pytest
from lab_subjects import SLOW, STUCK, subject
from lab_waiting import wait_for

from enforcer.linux.activity import Activity, Thread, read_threads

MS = 1_000_000
ASLEEP = Thread()
AT_THE_GIL = Thread(cpu_ns=5 * MS, sleeps=190)


@pytest.mark.parametrize("how", [*SLOW, *STUCK])
def test_a_real_process_is_judged_by_its_main_thread(how: str) -> None:
    with subject({**SLOW, **STUCK}[how]) as child:
        activity = Activity(child.pid)

        def judged_rightly() -> bool:
            time.sleep(0.03)
            return activity.works() == (how in SLOW)

        wait_for(lambda: all(judged_rightly() for _ in range(4)))


@pytest.mark.parametrize(
    ("threads", "works"),
    [
        pytest.param([Thread(runnable=True)], True, id="gets no CPU at all"),
        pytest.param([Thread(cpu_ns=MS, queued_ns=900 * MS, sleeps=3)], True, id="gets little CPU"),
        pytest.param([Thread(paging=True)], True, id="waits for one page"),
        pytest.param([Thread(major_faults=20, sleeps=20)], True, id="waits for many pages"),
        pytest.param([Thread(cpu_ns=9 * MS, sleeps=90, transfers=90)], True, id="serves others first"),
        pytest.param([AT_THE_GIL, Thread(paging=True)], True, id="the GIL's holder waits for a page"),
        pytest.param([AT_THE_GIL, Thread(runnable=True)], True, id="the GIL's holder gets no CPU"),
        pytest.param([Thread(cpu_ns=200 * MS, sleeps=9000)] * 4, True, id="the GIL goes round"),
        pytest.param([AT_THE_GIL] * 20 + [ASLEEP], False, id="the GIL's holder sleeps"),
        pytest.param([ASLEEP, Thread(paging=True)], False, id="only another thread waits for a page"),
        pytest.param([Thread(cpu_ns=MS, sleeps=10), Thread(runnable=True)], False, id="polls for a lock"),
        pytest.param([], False, id="gone"),
    ],
)
def test_one_second_of_a_process(threads: list[Thread], works: bool) -> None:
    looks = [dict(enumerate([ASLEEP] * len(threads), 7)), dict(enumerate(threads, 7))]
    activity = Activity(7, lambda _pid: looks.pop(0), itertools.count(0, 1000 * MS).__next__)
    assert not activity.works()
    assert activity.works() is works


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
    assert read_threads(7, str(tmp_path)) == {7: Thread(paging=paging, sleeps=3)}
