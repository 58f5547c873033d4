# SPDX-License-Identifier: GPL-2.0-or-later
"""The three daemons under a real systemd: slow and hung starts, reloads, and filesystems without room."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import lab_systemd
import lab_units
import pytest
from lab_units import ALL, DAEMON, KEEPER, REVOKER, SHIPPED

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not lab_systemd.possible(), reason="needs root and systemd")]

WORDS = {"full": "No space left", "inodes": "No space left", "read-only": "Read-only file system"}


def play(scene: str, where: Path, more: str = "", case: str = "") -> Any:
    (where / "case").write_text(case)
    return lab_systemd.play(Path(lab_units.__file__), scene, where, lab_units.units(where, more))


def test_a_start_that_has_made_progress_outlasts_the_limit_of_its_unit(tmp_path: Path) -> None:
    assert play("slow_start", tmp_path, "TimeoutStartSec=10") == ["timeout", "running", "0"]


def test_a_cut_brings_the_revoker_and_no_stop_of_another_unit_ends_it(tmp_path: Path) -> None:
    seen = play("cut_set_later", tmp_path, f"[Unit]\nWants={KEEPER}.service")
    assert seen == {"without cut": "inactive", "spared": True, "after isolate": "active"}


def test_a_hung_start_ends(tmp_path: Path) -> None:
    assert play("hung_start", tmp_path, "TimeoutStartSec=3\nTimeoutStopSec=1\nRestart=no") == "timeout"


def test_a_hung_daemon_is_killed_without_a_keeper(tmp_path: Path) -> None:
    assert play("hung_daemon", tmp_path, "Restart=no") == "watchdog 9"


def test_all_three_lock_their_memory_and_raise_their_priority_by_themselves(tmp_path: Path) -> None:
    assert play("ready_daemons", tmp_path) == {DAEMON: -10, KEEPER: -15, REVOKER: -15}


def test_a_reload_ends_nothing_that_starts_and_the_keeper_counts_as_alive(tmp_path: Path) -> None:
    seen = play("reloads", tmp_path)
    assert seen["restarts"] == ["0", "0", "0"]
    assert re.search(r"^keeper +alive *$", seen["status"], re.MULTILINE), seen["status"]


def test_a_reload_fails_for_an_error_and_stops_nothing(tmp_path: Path) -> None:
    assert play("wrong_reloads", tmp_path, "Environment=JOURNAL_STREAM=1:1") == {
        "policy": [False, True, [f"{lab_units.RUN}/policy.d/20-site.toml:2"]],
        "settings": [False, False, [f"{tmp_path}/enforcer.toml:1"]],
        "mended": [True, True, []],
        "go on": True,
    }
    journal = lab_units.said(tmp_path, DAEMON)
    assert "20-site.toml:2" in journal and "private-word" not in journal


def test_a_reload_spares_a_process_that_cannot_take_the_signal_yet() -> None:
    with subprocess.Popen(["env", "--default-signal=HUP", "sh", "-c", "echo; read line"], stdin=-1, stdout=-1) as it:
        assert it.stdout is not None and it.stdout.readline()
        subprocess.run(["sh", SHIPPED / "start", "reload", str(it.pid)], check=True)
        it.communicate(b"\n")
    assert it.returncode == 0


@pytest.mark.parametrize("how", WORDS)
def test_without_space_in_run_each_says_one_line_and_starts_when_there_is_space(tmp_path: Path, how: str) -> None:
    said = play("no_room", tmp_path, case=f"run {how}")["said"]
    for unit in ALL:
        assert len(said[unit].splitlines()) == 1 and WORDS[how] in said[unit] and "/run/small/run" in said[unit], said


@pytest.mark.parametrize("how", WORDS)
def test_without_space_in_var_the_daemon_enforces_and_opens_its_store_later(tmp_path: Path, how: str) -> None:
    seen = play("no_room", tmp_path, case=f"var {how}")
    status, said = json.loads(seen["status"]), seen["said"][DAEMON]
    assert status["enforcing"] and not status["store"]["reachable"]
    assert said.count(WORDS[how]) == 1 and "Traceback" not in said, said


@pytest.mark.parametrize("how", ["full", "inodes"])
def test_space_that_runs_out_ends_nobody_and_floods_no_journal(tmp_path: Path, how: str) -> None:
    seen = play("room_runs_out", tmp_path, case=how)
    assert seen["restarts"] == ["0", "0", "0"] and len(seen["said"][REVOKER].splitlines()) <= 1, seen
    assert all(said.count(WORDS[how]) <= 2 and "Traceback" not in said for said in seen["said"].values()), seen
    assert seen["said"][DAEMON].count("audit records are lost") == (how == "full"), seen
