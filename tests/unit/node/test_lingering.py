# SPDX-License-Identifier: GPL-2.0-or-later
"""The threads of a killed process that cannot end. tests/vm/san/test_no_path.py has a real one."""

from __future__ import annotations

import os

from enforcer.node import lingering


def test_only_a_thread_that_was_killed_and_has_not_ended_lingers(tmp_path):
    for tid, state, pending in ((7, "Z", 0x100), (8, "D", 0x100), (9, "D", 0x4000)):
        task = tmp_path / f"7/task/{tid}"
        task.mkdir(parents=True)
        (task / "status").write_text(f"Name:\tenforcerd\nState:\t{state} (x)\nSigPnd:\t{pending:016x}\n")
    assert [task.name for task in lingering.killed_threads(7, tmp_path)] == ["8"]


def test_a_living_process_and_one_that_is_gone_do_not(tmp_path):
    assert not lingering.killed_threads(os.getpid()) and not lingering.busy_disks(7, tmp_path)
