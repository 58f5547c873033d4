# SPDX-License-Identifier: GPL-2.0-or-later
"""What the service manager hears of a daemon, and what signals do."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import until

from enforcer.daemon.service import Service
from enforcer.util.errors import EnforcerError
from tools.rig.gate import FakeGate


@pytest.fixture
def lab(tmp_path: Path) -> Lab:
    return Lab(tmp_path)


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> socket.socket:
    """The service manager's end of sd_notify."""
    ours = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    ours.bind(str(tmp_path / "notify"))
    ours.setblocking(False)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    return ours


def test_a_daemon_is_ready_once_it_enforces_and_announces_its_stop_first(lab: Lab, told: socket.socket) -> None:
    service = Service(lab.how(), lab.gate.in_force(), ready=lambda: None)

    async def scenario() -> None:
        running = asyncio.create_task(service.run())
        await until(lambda: running.done() or (lab.where / "run/control.sock").exists())
        service.stop()
        await running

    run(scenario())
    assert told.recv(99) == b"READY=1\nSTATUS=enforcing" and told.recv(99) == b"STOPPING=1"
    assert lab.gate.ended and not (lab.where / "run/control.sock").exists()


def test_a_daemon_that_cannot_start_is_never_ready(lab: Lab, told: socket.socket) -> None:
    service = Service(lab.how(), FakeGate("enforce").in_force(), ready=lambda: None)
    with pytest.raises(EnforcerError, match="cannot enforce"):
        run(service.run())
    assert told.recv(99) == b"STOPPING=1"


def test_a_reload_during_the_start_is_done_when_the_daemon_is_ready(lab: Lab) -> None:
    service = Service(lab.how(), lab.gate.in_force(), ready=lambda: None)

    async def scenario() -> None:
        service.reload()
        running = asyncio.create_task(service.run())
        await until(lambda: running.done() or (lab.where / "run/control.sock").exists())
        service.stop()
        await running

    run(scenario())
    assert ("reload", "policy generation 2 is in force") in lab.records()
