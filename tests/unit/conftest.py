# SPDX-License-Identifier: GPL-2.0-or-later
"""How many examples a property is tried on: few here, because somebody waits for them, more in CI.

CI tries the same examples in every run. The other profiles choose them at random.

``HYPOTHESIS_PROFILE=soak pytest tests/unit`` tries each property on thousands. No example has a time limit: how long
one takes says how busy the machine is.
"""

from __future__ import annotations

import contextlib
import gc
import os
import socket
from unittest.mock import AsyncMock

import lab_memory
import pytest
from hypothesis import HealthCheck, settings

ANY_SPEED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("quick", max_examples=25, **ANY_SPEED)
settings.register_profile("all", max_examples=100, derandomize=True, **ANY_SPEED)
settings.register_profile("soak", max_examples=5000, **ANY_SPEED)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not config.option.basetemp and "TMPDIR" not in os.environ and lab_memory.has_room():
        folder = contextlib.ExitStack()
        config.option.basetemp = folder.enter_context(lab_memory.folder())
        config.add_cleanup(folder.close)
    config.addinivalue_line("markers", "thorough: takes its time, so `make unit` and `make test` leave it to CI")


@pytest.fixture(autouse=True)
def recorded_commands(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """List the commands that have recorded themselves. None may reach the audit log of this machine."""
    commands: list[str] = []
    monkeypatch.setattr(
        "enforcer.cli.command_audit.record_command", lambda _settings, command, *_: commands.append(command)
    )
    return commands


@pytest.fixture(autouse=True, scope="session")
def only_loopback():
    """Fail a test that would really connect to the made-up address in its settings."""
    plain = socket.socket.connect

    def connect(self: socket.socket, address) -> None:
        if self.family in (socket.AF_INET, socket.AF_INET6) and not address[0].startswith(("127.", "::1", "localhost")):
            pytest.fail(f"a unit test connects to {address[0]}")
        plain(self, address)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket.socket, "connect", connect)
        yield


@pytest.fixture
def no_old_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out the visit to the store that a node leaves. That has tests of its own."""
    for step in ("check", "leave", "stay"):
        monkeypatch.setattr(f"enforcer.install.old_store.OldStore.{step}", AsyncMock(side_effect=lambda **_: []))


gc.disable()  # there is no garbage while thousands of tests are collected


def pytest_collection_finish() -> None:
    """The collector need not look at the tests again and again."""
    gc.freeze()
    gc.enable()
