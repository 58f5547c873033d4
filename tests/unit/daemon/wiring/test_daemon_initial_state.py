# SPDX-License-Identifier: GPL-2.0-or-later
"""What a daemon knows by the time it begins to refuse."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import lab_daemon
import pytest
from lab_daemon import Lab
from lab_node import run

from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.util.errors import EnforcerError
from tools.rig.gate import FakeGate
from tools.rig.machine import Machine, naa, page83

DISK = DevNum(8, 0)


@pytest.fixture
def nobody() -> Iterator[str]:
    """Where a lease store should be, and nobody listens."""
    with socket.socket() as ours:
        ours.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{ours.getsockname()[1]}"


@pytest.mark.parametrize(("seen", "state"), [("{}", GuardState.UNGUARDED), (None, GuardState.FREE)])
def test_a_disk_that_no_other_node_saw_is_not_guarded_when_refusals_begin(
    seen: str | None, state: GuardState, nobody: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At boot it is mounted before there is a network, and so a lease store. If nothing is known, it is guarded."""
    store = f'[store]\nkind = "etcd"\nendpoints = ["{nobody}"]\n'
    monkeypatch.setattr(lab_daemon, "SETTINGS", lab_daemon.SETTINGS + store)
    lab = Lab(tmp_path, FakeGate("enforce"))
    (tmp_path / "root/sys/dev/block").rmdir()
    Machine(tmp_path / "root").scsi("sda", str(DISK), vpd83=page83(naa("6" + "a" * 31)))
    if seen is not None:
        (tmp_path / "state").mkdir()
        (tmp_path / "state/seen.json").write_text(seen)

    async def start() -> None:
        async with AsyncExitStack() as stack:
            await lab.start(stack)

    with pytest.raises(EnforcerError, match="cannot enforce"):
        run(start())
    assert lab.gate.tables.guard[DISK.to_kernel()].state == state
