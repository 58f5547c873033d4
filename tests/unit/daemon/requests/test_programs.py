# SPDX-License-Identifier: GPL-2.0-or-later
"""A program is known by its file. A container can give any file the path of a program that is trusted."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab_court import Court, entry
from lab_marks import ocfs2_superblock
from lab_node import SECOND

from enforcer.cluster.filesystems.stacks import ClusterStackState
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.stages import lease_mode
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Caller

PROGRAM = "/sbin/mount.ocfs2"


@pytest.fixture
def host(tmp_path: Path) -> Path:
    for root in "host", "container":
        (tmp_path / root / "sbin").mkdir(parents=True)
        (tmp_path / root / PROGRAM.lstrip("/")).write_text(root)
    return tmp_path / "host"


@pytest.mark.parametrize(
    ("exe", "root", "trusted"),
    [
        ("host/sbin/mount.ocfs2", "host", True),
        ("container/sbin/mount.ocfs2", "container", False),
        ("container/sbin/mount.ocfs2", "host", False),  # put over the host's in a mount namespace
        ("host/sbin/mount.ocfs2", "container", False),  # the program with other libraries
        ("host/sbin/mount.ocfs2", "gone", False),
        ("gone", "host", False),
    ],
)
def test_only_the_hosts_own_is_trusted(host: Path, exe: str, root: str, trusted: bool) -> None:
    task = host.parent / "proc/7"
    task.mkdir(parents=True)
    (task / "exe").symlink_to(host.parent / exe)
    (task / "root").symlink_to(host.parent / root)
    assert callers.runs_program(7, PROGRAM, proc=host.parent / "proc", host=host) == trusted


@pytest.mark.parametrize(("trusted", "mode"), [(True, Mode.CW), (False, Mode.EX)])
def test_only_the_hosts_own_may_write_beside_other_nodes(
    court: Court, monkeypatch: pytest.MonkeyPatch, trusted: bool, mode: Mode
) -> None:
    class Well:
        async def state(self, _cluster: str) -> ClusterStackState:
            return ClusterStackState()

    monkeypatch.setattr(lease_mode, "O2cb", Well)
    monkeypatch.setattr(callers, "read_caller", lambda *_, **__: Caller(7, 7, 0, "mount.ocfs2", PROGRAM))
    monkeypatch.setattr(callers, "runs_program", lambda _tid, program: trusted and program == PROGRAM)
    court.node.disks.write(SECOND, 0, ocfs2_superblock())
    _, verdict = court.judge(entry())
    assert verdict.shared == trusted and {held.mode for held, _ in court.node.leases.held()} == {mode}
