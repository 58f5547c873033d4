# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole daemons on a real etcd: what they say of an ended keeper, and a command that runs through a rebuild."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_groups import make_group
from lab_lease_nodes import Node, until

from enforcer.cli.main import main
from enforcer.frontend.control_client import ControlClient
from tools.lab.servers.backups import Backup
from tools.lab.servers.etcd import EtcdServer

pytestmark = pytest.mark.thorough


def status(node: Node) -> dict:
    return dict(ControlClient(node.socket).ask("status"))


def test_status_blames_an_ended_keeper_and_not_etcd(boot: Callable[..., Node], capsys) -> None:
    node = boot("node-1", cut="0s")
    node.hurt("keeper", signal.SIGKILL)
    keeper = status(node)["keeper"]
    assert (keeper["alive"], keeper["detail"]) == (False, "enforcer-keeper is not running")
    (node.where / "run/session.json").unlink()  # as if it had ended before it had a session
    until(lambda: status(node)["store"].get("no_session"), "the daemon does not miss the session")
    assert status(node)["store"]["reachable"]
    assert main(["status", "--socket", str(node.socket)]) == 0
    said = capsys.readouterr().out
    assert "NOT REACHABLE" not in said and "NOT ALIVE: enforcer-keeper is not running" in said


@pytest.mark.parametrize(("cut", "promised"), [("0s", False), ("1s", True)])
def test_status_promises_a_takeover_only_with_a_cut(boot, cut: str, promised: bool, capsys) -> None:
    node = boot("node-1", cut=cut)
    assert main(["status", "--socket", str(node.socket)]) == 0
    assert ("disks become free within" in capsys.readouterr().out) == promised


def test_the_survivors_status_names_the_lease_of_a_dead_node(boot: Callable[..., Node], capsys) -> None:
    dead = boot("node-1", cut="0s")
    survivor = boot("node-2", cut="0s")
    dead.run("job", wait_s=60)
    until(dead.times, "the command does not run")
    assert status(survivor)["stranded"] == []
    for program in ("daemon", "keeper"):
        dead.hurt(program, signal.SIGKILL)
    until(lambda: status(survivor)["stranded"], "status shows no stranded lease")
    assert main(["status", "--socket", str(survivor.socket)]) == 0
    assert "job: stranded, node-1 is gone but may still write" in capsys.readouterr().out


@pytest.mark.soak
def test_a_command_keeps_its_lease_through_a_rebuild_and_a_restart_of_its_daemon(tmp_path: Path, capsys) -> None:
    make_group().rmdir()
    server = EtcdServer(tmp_path, election_ms=200)
    server.start()
    node = Node("node-1", tmp_path / "node-1", "san", server.url, cut="0s")
    try:
        backup = Backup(server, "emptied")
        node.run("job", wait_s=60)
        until(node.times, "the command does not run")
        (before,) = ControlClient(node.socket).ask("who")["leases"]
        node.hurt("daemon", signal.SIGKILL)
        backup.restore()
        node.start("daemon")
        until(lambda: "store-report" in (node.where / "log/audit.jsonl").read_text(), "the daemon does not report")
        until(lambda: main(["store", "--socket", str(node.socket), "rebuild"]) == 0, "the store is not rebuilt")
        assert "node-1 has reported 1 lease" in capsys.readouterr().out
        until(lambda: status(node)["store"]["reachable"], "the daemon does not go on")
        assert [lease["token"] for lease in ControlClient(node.socket).ask("who")["leases"]] == [before["token"]]
        until(node.writes, "the command was ended")
    finally:
        node.end()
        server.stop()
