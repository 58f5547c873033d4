# SPDX-License-Identifier: GPL-2.0-or-later
"""What never answers keeps a daemon neither from its work nor from its end."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import threading
import time
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import HANG_S, LONG_S, pass_s, until

from enforcer.daemon.base import workers
from enforcer.kernel.abi import EventKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from tools.rig.machine import Machine

ROOT = Path(__file__).resolve().parents[4]


def test_the_gate_is_in_force_and_the_daemon_ready_although_a_scan_of_all_processes_never_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab, looking, over = Lab(tmp_path), threading.Event(), threading.Event()

    def uses(_disks: DiskAccess) -> dict[object, object]:
        looking.set()
        over.wait(HANG_S)
        return {}

    monkeypatch.setattr(DiskAccess, "scan_uses", uses)

    async def scenario() -> None:
        pass_s(0)
        async with AsyncExitStack() as stack:
            starting = asyncio.ensure_future(lab.start(stack))
            await until(lambda: looking.is_set() or starting.done())
            assert lab.gate.enforces and not starting.done()
            pass_s(6)
            parts = await starting
            assert parts.devices.uses.has_uncounted_use([]), "whatever is held may be in use, so it is kept"
            over.set()

    run(scenario())


def test_a_disk_that_comes_while_the_first_round_is_held_up_is_scanned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab, looking, over = Lab(tmp_path), threading.Event(), threading.Event()
    shutil.rmtree(tmp_path / "root")
    machine, new = Machine(tmp_path / "root"), DevNum(8, 0)

    def uses(_disks: DiskAccess) -> dict[object, object]:
        looking.set()
        over.wait(HANG_S)
        return {}

    monkeypatch.setattr(DiskAccess, "scan_uses", uses)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            starting = asyncio.ensure_future(lab.start(stack))
            await until(lambda: looking.is_set() or starting.done())
            machine.scsi("sda", str(new), serial="one")
            assert lab.gate.tells is not None
            lab.gate.tells(SimpleNamespace(kind=EventKind.DEVICE_ADDED, dev=new))
            try:
                await until(lambda: lab.gate.tables.guard.get(new.to_kernel()) or starting.done())
                assert not starting.done()
            finally:
                over.set()
            await starting

    run(scenario())


HANGS = f"""
import asyncio, sys, time
from enforcer.daemon import main
from enforcer.daemon.base import workers

async def serve():
    loop = asyncio.get_running_loop()
    loop.set_default_executor(workers.WorkerPool())
    loop.run_in_executor(None, time.sleep, {HANG_S})

def run(_options):
    asyncio.run(serve())
    print("over")
    return 3

main._run = run
sys.exit(main.main([]))
"""


@pytest.mark.thorough
def test_a_daemon_ends_although_one_of_its_threads_never_does() -> None:
    done = subprocess.run([sys.executable, "-c", HANGS], cwd=ROOT, capture_output=True, text=True, timeout=LONG_S)
    assert (done.returncode, done.stdout) == (3, "over\n"), done.stderr


def test_the_workers_wait_at_their_end_for_work_that_is_only_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "SHUTDOWN_WAIT_S", LONG_S)
    with workers.WorkerPool() as pool:
        slow = pool.submit(time.sleep, 0.05)
    assert slow.done()
