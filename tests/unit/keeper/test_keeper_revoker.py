# SPDX-License-Identifier: GPL-2.0-or-later
"""A revoker that hangs is ended, and nothing else is."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_subjects import COMPUTES, DEADLOCKED, subject
from lab_waiting import HANG_S, LONG_S, until, wait_for

from enforcer import settings
from enforcer.keeper import duties
from enforcer.keeper.revoker_monitor import RevokerMonitor, kill_if_hung
from enforcer.linux.processes.process import stat as process_state
from enforcer.node import run_files
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.node.run_files import Promise, RevokerHeartbeat
from enforcer.util.clock import boot_ns


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)", "enforcer.revoker.main"]) as made:
        while b"enforcer.revoker" not in Path(f"/proc/{made.pid}/cmdline").read_bytes():
            time.sleep(0.01)  # execve(2) shows the new arguments a moment after Popen has returned
        yield made
        made.kill()


@pytest.mark.thorough
def test_checking_it_holds_up_no_renewal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """/proc of a process that hangs may hang as well."""
    looked, let_go, in_time = threading.Event(), threading.Event(), list[bool]()

    def hang(_run_dir: Path) -> bool:
        looked.set()
        in_time.append(let_go.wait(HANG_S))
        return False

    async def side_by_side() -> None:
        watching = asyncio.ensure_future(keeper._watch_revoker())
        await asyncio.to_thread(looked.wait, LONG_S)
        let_go.set()  # by the loop, which goes on
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)

    monkeypatch.setattr(duties, "kill_if_hung", hang)
    places = "".join(f"{key} = '{tmp_path / key}'\n" for key in ("run_dir", "state_dir", "log_dir", "bpffs"))
    keeper = duties.Keeper(settings.parse(f"[node]\nname = 'node-1'\n[paths]\n{places}"))
    asyncio.run(side_by_side())
    wait_for(lambda: in_time)  # nothing joins that thread
    assert in_time == [True]


@pytest.mark.parametrize(("age_ns", "named", "ended"), [(0, True, False), (9, True, True), (9, False, False)])
def test_a_revoker_that_hangs_is_ended(
    tmp_path: Path, process: subprocess.Popen[bytes], age_ns: int, named: bool, ended: bool
) -> None:
    run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - age_ns * 1_000_000_000, process.pid))
    proc = Path("/proc") if named else tmp_path
    if not named:
        (tmp_path / str(process.pid)).mkdir()
        (tmp_path / str(process.pid) / "cmdline").write_bytes(b"/usr/bin/postgres\0")
    assert kill_if_hung(tmp_path, proc) is ended
    if ended:
        assert process.wait(LONG_S) == -9
        assert not kill_if_hung(tmp_path), "and the dead are left alone"
    else:
        assert process.poll() is None


@pytest.mark.parametrize(
    ("silent_s", "promised", "cut_in_s", "spared"),
    [
        (3, "disk", 600, True),
        (3, "", 0, True),
        (3, "disk", 5, False),
        (3, "command", 5, False),
        (3, "disk", None, False),
        (3, "damaged", 5, False),
        (21, "disk", 600, False),
    ],
)
def test_a_slow_revoker_is_spared_while_another_one_would_be_in_time(
    tmp_path: Path, silent_s: int, promised: str, cut_in_s: int | None, spared: bool, caplog: pytest.LogCaptureFixture
) -> None:
    run_files.write_promises(tmp_path, (Promise("8:0", "sda", ("lun",), ("sda",)),) if promised == "disk" else ())
    write_named(tmp_path, (NamedLeaseEntry("job", 1, promised=promised == "command"),))
    if promised == "damaged":
        (tmp_path / run_files.PROMISED).write_text("{")
    if cut_in_s is not None:
        run_files.write_deadline(tmp_path, boot_ns() + cut_in_s * 10**9, cut_s=6, watchdog_s=0)
    with subject(COMPUTES) as slow:
        run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - silent_s * 10**9, slow.pid))
        patience = RevokerMonitor(tmp_path)
        assert [patience.should_spare(), patience.should_spare()] == [spared, spared]
    assert caplog.text.count("is slow") == spared


def test_a_stuck_revoker_is_not_spared_although_no_cut_is_near(tmp_path: Path) -> None:
    with subject(DEADLOCKED) as stuck:
        wait_for(lambda: process_state(stuck.pid).state == "S")
        run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - run_files.DEAD_NS - 1, stuck.pid))
        assert not RevokerMonitor(tmp_path).should_spare()


def test_a_keeper_that_ends_leaves_no_silent_revoker_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def watch_and_end() -> None:
        watching = asyncio.ensure_future(keeper._watch_revoker())
        await until(lambda: "is slow" in caplog.text)
        assert slow.poll() is None
        watching.cancel()

    monkeypatch.setattr(duties, "_CHECK_INTERVAL_S", 0.01)
    places = "".join(f"{key} = '{tmp_path}'\n" for key in ("run_dir", "state_dir", "log_dir", "bpffs"))
    keeper = duties.Keeper(settings.parse(f"[node]\nname = 'node-1'\n[paths]\n{places}"))
    with subject(COMPUTES, "enforcer.revoker.main") as slow:
        run_files.write_heartbeat(tmp_path, RevokerHeartbeat(boot_ns() - run_files.DEAD_NS - 1, slow.pid))
        asyncio.run(watch_and_end())
        assert slow.wait(LONG_S) == -9
