# SPDX-License-Identifier: GPL-2.0-or-later
"""A node moves to another cluster only if it is proven to hold no lease, and with keeper and daemon together."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from enforcer import settings
from enforcer.cli.setup import confirm_cluster
from enforcer.install import units
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.kernel.abi import GuardFlag, GuardState, GuardTableEntry
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.node.single_instance import is_locked
from enforcer.util.errors import EnforcerError, NotListening, NotRunning
from tests.unit.settings.test_membership import ETCD, KUBERNETES, Node


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_old_store: None) -> Node:
    made = Node(tmp_path)
    monkeypatch.setattr(UseProbe, "tables", lambda _: made.gate)
    return made


class Systemd:
    """Both units run. ``meanwhile`` happens while enforcerd stops."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(units, "requiring", lambda _: [])
        self.ran: list[str] = []
        self.meanwhile = lambda: None

    def __call__(self, command: Sequence[str]) -> tuple[int, str]:
        if "is-active" not in command:
            self.ran.append(" ".join(command[1:]))
        if self.ran == ["stop enforcerd"]:
            self.meanwhile()
        return 0, ""


RESTARTED = ["stop enforcerd", "stop enforcer-keeper", "start enforcerd enforcer-keeper"]


def test_keeper_and_daemon_change_together(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.join(ETCD)
    node.write(KUBERNETES)
    node.move(systemd := Systemd(monkeypatch))
    assert systemd.ran == RESTARTED and settings.load(node.file).change is None
    assert not is_locked(node.run / "keeper.lock")


def test_a_lease_that_comes_at_the_last_moment_is_seen(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    joined = node.join(ETCD)
    node.write(KUBERNETES)
    systemd = Systemd(monkeypatch)
    systemd.meanwhile = lambda: write_named(node.run, (NamedLeaseEntry("job", token=7),))
    for _ in range(2):  # the second time, nothing is stopped
        with pytest.raises(EnforcerError, match="holds leases"):
            node.move(systemd)
        assert systemd.ran == RESTARTED and settings.load(node.file) == joined


def test_a_detached_node_is_not_moved_before_the_gate_is_back_or_it_has_rebooted(node: Node) -> None:
    node.join(ETCD)
    node.write(KUBERNETES)
    node.gate = None
    with pytest.raises(EnforcerError, match="cannot check whether"):
        node.move()
    node.reboot()
    node.open_session()  # a keeper alone takes no lease
    node.move()


def test_a_lease_in_mode_audit_is_seen_without_the_daemon(node: Node) -> None:
    node.join(ETCD)
    node.write(KUBERNETES)
    node.gate.guard.put(2049, GuardTableEntry(state=GuardState.LIVE, flags=GuardFlag.AUDIT))
    with pytest.raises(EnforcerError, match="holds leases"):
        node.move()
    node.gate.guard.put(2049, GuardTableEntry(state=GuardState.FREE, flags=GuardFlag.AUDIT))
    node.move()


def test_a_daemon_that_runs_and_does_not_answer_proves_no_absence_of_leases(node: Node) -> None:
    node.join(ETCD)
    node.write(KUBERNETES)
    written = settings.load(node.file, as_written=True)
    with pytest.raises(EnforcerError, match="cannot check whether"):
        confirm_cluster.is_needed(written, Mock(ask=Mock(side_effect=NotRunning("no answer"))))
    assert confirm_cluster.is_needed(written, Mock(ask=Mock(side_effect=NotListening("it has ended"))))


def test_a_silent_store_proves_no_absence_of_leases_until_the_reboot(node: Node) -> None:
    node.join(ETCD)
    node.write(KUBERNETES)
    written = settings.load(node.file, as_written=True)
    daemon = SimpleNamespace(ask=lambda _: {"leases": [], "trouble": "no answer"})
    with pytest.raises(EnforcerError, match="cannot check whether"):
        confirm_cluster.is_needed(written, daemon)
    node.reboot()
    assert confirm_cluster.is_needed(written, daemon)
