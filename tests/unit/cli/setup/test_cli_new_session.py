# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer store new-session`` stops the keeper only if that helps and is safe. test_etcd_ttl.py has a real etcd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from enforcer.cli import main
from enforcer.cli.setup import new_session
from enforcer.node.identity import write_session
from enforcer.node.keeper_state import KeeperState, write_state
from enforcer.node.run_files import write_deadline
from enforcer.node.session import SessionFacts


class Node:
    """Stands for daemon, systemd and sysfs. The session has 30 s, and the file says 120 s and names no watchdog."""

    def __init__(self, where: Path) -> None:
        self.where = where
        self.done: list[str] = []
        self.store = {"kind": "etcd", "reachable": True, "ttl_s": 120}
        self.status: dict[str, Any] = {"store": self.store, "keeper": {"alive": True}, "files": {}}
        (where / "policy.d").mkdir()
        (where / "enforcer.toml").write_text(
            f'[paths]\nrun_dir = "{where}"\nstate_dir = "{where}"\npolicy_dirs = ["{where}/policy.d"]\n'
            '[store]\nkind = "etcd"\nendpoints = ["http://etcd.invalid:2379"]\nttl = "120s"\n'
        )
        write_session(where, SessionFacts(1, 1, 30))

    def feeds(self, **attributes: str) -> None:
        write_state(self.where, KeeperState(settings={"lost.watchdog": f"{self.where}/dev/watchdog"}))
        write_deadline(self.where, 1, cut_s=0, watchdog_s=10)
        (self.where / "watchdog0").mkdir()
        for name, value in attributes.items():
            (self.where / "watchdog0" / name).write_text(f"{value}\n")

    def ask(self, verb: str) -> dict[str, Any]:
        return self.status if verb == "status" else {}

    def run(self, command: Sequence[str]) -> tuple[int, str]:
        self.done.append(command[1])
        return 0, ""

    def type(self) -> tuple[int, list[str]]:
        words = ["store", "new-session", "--config", f"{self.where}/enforcer.toml"]
        return main.main(["--socket", f"{self.where}/control.sock", *words]), self.done


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(tmp_path)
    monkeypatch.setattr(new_session, "ControlClient", lambda _: made)
    monkeypatch.setattr(new_session, "run_command", made.run)
    monkeypatch.setattr(new_session, "_WATCHDOGS", tmp_path, raising=False)
    return made


@pytest.mark.parametrize(
    ("attributes", "done"),
    [({"nowayout": "1"}, []), ({}, []), ({"nowayout": "0", "state": "active"}, ["stop", "start"])],
    ids=["nowayout", "not known", "runs on"],
)
def test_a_watchdog_that_does_not_stop_keeps_its_keeper(
    node: Node, attributes: dict[str, str], done: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    node.feeds(**attributes)
    assert node.type() == (1, done)
    assert "systemctl reboot" in capsys.readouterr().err and (node.where / "session.json").exists()


def test_a_new_session_is_recorded(node: Node, recorded_commands: list[str]) -> None:
    assert node.type()[0] == 0 and recorded_commands == ["enforcer store new-session"]


def test_a_watchdog_that_stops_is_no_obstacle(node: Node) -> None:
    node.feeds(nowayout="0", state="inactive")
    assert node.type() == (0, ["stop", "start", "restart"])


def test_nothing_is_restarted_while_a_reboot_is_pending(node: Node) -> None:
    node.status["pending"] = [{"setting": "paths.bpffs", "step": "reboot"}]
    assert node.type() == (1, [])


def test_a_session_with_the_wanted_ttl_stays(node: Node) -> None:
    write_session(node.where, SessionFacts(1, 1, 120))
    assert node.type() == (0, [])


def test_a_new_session_with_another_ttl_is_a_failure(node: Node, capsys: pytest.CaptureFixture[str]) -> None:
    node.store["ttl_s"] = 30
    assert node.type()[0] == 1
    assert "30 s, not 120 s" in capsys.readouterr().err
