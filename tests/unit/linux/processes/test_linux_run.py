# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands run within their limits, and are killed or left alone as the caller says."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Any

import pytest
from lab_waiting import LONG_S, wait_for

from enforcer.linux.processes import process, run, run_async

BOTH = "printf 'caf\\351\\r'; printf wrong >&2; exit 3"


def on_a_loop(script: str, within_s: float = LONG_S, **options: Any) -> tuple[int, bytes]:
    return asyncio.run(run_async.run(("sh", "-c", script), within_s, **{"keep": 100, **options}))


def has_ended(pid: int) -> bool:
    try:
        return process.stat(pid).state == "Z"
    except ProcessLookupError:
        return True


def test_exit_code_and_output_come_back_unchanged() -> None:
    done = run.run(("sh", "-c", BOTH), LONG_S)
    assert (done.returncode, done.stdout, done.stderr) == (3, b"caf\xe9\r", b"wrong")
    assert run.run_without_kill(("sh", "-c", BOTH), LONG_S, env=os.environ, keep=6) == (3, b"caf\xe9\rw")
    assert on_a_loop(BOTH) == (3, b"caf\xe9\r")
    assert on_a_loop(BOTH, with_errors=True, keep=6) == (3, b"\rwrong")


def test_a_late_command_is_killed() -> None:
    with pytest.raises(TimeoutExpired):
        run.run(("sleep", "600"), 0.01)
    children: list[asyncio.subprocess.Process] = []
    with pytest.raises(TimeoutError):
        on_a_loop("exec sleep 600", 0.01, started=children.append, end_s=None)
    assert children[0].returncode == -9


def test_a_late_command_that_must_not_be_interrupted_goes_on_and_may_print(tmp_path: Path) -> None:
    script = 'until [ -e "$0/go" ]; do sleep 0.01; done; echo late && touch "$0/done"'
    with pytest.raises(TimeoutExpired):
        run.run_without_kill(("sh", "-c", script, str(tmp_path)), 0.01, env=os.environ, keep=1)
    (tmp_path / "go").touch()
    wait_for((tmp_path / "done").exists)


def test_a_command_may_print_its_limit_and_no_more() -> None:
    assert on_a_loop("cat", reads=b"x" * 200_000, keep=200_000, most=200_000) == (0, b"x" * 200_000)
    for script in ("printf 12345", "exec yes"):
        with pytest.raises(run_async.TooMuchOutput) as failed:
            on_a_loop(script, most=4, end_s=None)
        assert not failed.value.survivor


def test_killing_the_group_ends_what_a_finished_command_has_left_behind() -> None:
    _, pid = on_a_loop("sleep 600 & echo $!", own_session=True, kill=run_async.kill_group)
    wait_for(lambda: has_ended(int(pid)))
