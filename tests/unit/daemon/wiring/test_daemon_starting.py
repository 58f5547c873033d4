# SPDX-License-Identifier: GPL-2.0-or-later
"""A start tells of its progress, and only of that."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import threading
from pathlib import Path

import pytest
from lab_waiting import LONG_S, in_vain, pass_s, until

from enforcer.daemon import starting
from enforcer.daemon.judging import probe
from enforcer.daemon.starting import MAX_CPU_S, MAX_S, ProcessWork, StartProgress
from enforcer.kernel import abi, anchor, hooks, upcall
from enforcer.node.run_files import read_starting
from enforcer.util.errors import EnforcerError


@pytest.mark.parametrize(
    ("then", "progress"),
    [
        (ProcessWork(1.5, 0, 9), True),
        (ProcessWork(1.0, 1 << 20, 9), True),
        (ProcessWork(1.01, 0, 9), False),
        (ProcessWork(MAX_CPU_S, 0, 9), False),
        (ProcessWork(1.5, 1 << 20, 1 + MAX_S * 10**9), False),
    ],
    ids=["computes", "reads", "waits", "spins", "polls"],
)
def test_only_progress_extends_a_start(
    then: ProcessWork, progress: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told, work = list[str](), [ProcessWork(1.0, 0, 1)]
    monkeypatch.setattr(starting, "notify", told.append)
    start = StartProgress(lambda: work[-1])
    start.notify_keeper(tmp_path)
    start.report_progress()
    work.append(then)
    start.report_progress()
    assert told == ["EXTEND_TIMEOUT_USEC=60000000"] * (1 + progress)
    assert read_starting(tmp_path, os.getpid()) == (9 if progress else 1)
    start.stop()
    assert read_starting(tmp_path, os.getpid()) is None


@pytest.mark.parametrize("answered", [True, False])
def test_the_self_test_outlasts_a_time_without_processor_but_ends_without_an_answer(
    answered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, over = threading.Event(), threading.Event()

    def holes() -> list[str]:
        begun.set()
        over.wait(LONG_S)
        return []

    monkeypatch.setattr(probe, "_find_holes", holes)
    monkeypatch.setattr(probe, "TIMEOUT_S", 30 if answered else 0.1)
    programs = [hook.program for hook in hooks.plan().attach]

    async def starved() -> None:
        pass_s(0)
        testing = asyncio.create_task(probe.run_self_test(programs))
        await until(begun.is_set)
        pass_s(100)
        await asyncio.sleep(0.01)
        over.set()
        await testing

    async def hung() -> None:
        with pytest.raises(EnforcerError, match="no answer"):
            await in_vain(probe.run_self_test(programs), begun.is_set)
        over.set()

    asyncio.run(starved() if answered else hung())


def test_the_anchor_outlasts_a_time_without_processor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / abi.SERVED / "anchor"
    program.parent.mkdir()
    shutil.copy("/bin/sh", program)
    server, started = upcall.UpcallServer(tmp_path, must_wait=lambda _tid: False), list[str]()

    async def starved(it: subprocess.Popen[bytes]) -> None:
        monkeypatch.setattr(anchor, "start", lambda path: started.append(path) or it.pid)
        pass_s(0)
        monkeypatch.setattr(upcall, "boot_ns", lambda: int(asyncio.get_running_loop().time() * 1e9))
        waiting = asyncio.create_task(server.start_anchor())
        await until(lambda: started)
        pass_s(100)
        await asyncio.sleep(0.01)
        assert it.stdin is not None
        it.stdin.write(b"\n")
        await waiting

    with subprocess.Popen(["sh", "-c", f"read line; exec {program}"], stdin=subprocess.PIPE, bufsize=0) as it:
        asyncio.run(starved(it))
    assert (server.anchor_pid, len(started)) == (it.pid, 1)
