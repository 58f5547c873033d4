# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon that answers as ours does, and the samples of the log's tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from audit_samples import ALL, ORIGIN, intent, record
from lab_control import Daemon

from enforcer.cli import arguments, main
from enforcer.cli.planning import this_node
from enforcer.policy.checks import lint
from tools.rig.audit import lab_audit_log

Answer = Callable[[dict[str, object]], bytes]
_PARSER = arguments.parser()


@pytest.fixture(autouse=True)
def one_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests run thousands of commands, and the parser takes longer to build than most of them take to run."""
    monkeypatch.setattr(main, "parser", lambda *_: _PARSER)


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    made = Daemon(tmp_path / "control.sock")
    yield made
    made.close()


@pytest.fixture
def log(tmp_path: Path) -> Path:
    path = tmp_path / "audit.jsonl"
    made = lab_audit_log(path, ORIGIN)
    for number, verdict in enumerate(ALL, 17):
        made.submit(record(verdict, intent(number)))
    assert made.close()
    return path


@pytest.fixture
def policy(tmp_path: Path) -> Path:
    directory = tmp_path / "policy.d"
    directory.mkdir()
    (directory / "50-site.toml").write_text('[[rule]]\nid = "san"\non = ["mount"]\nmatch = { device = ["wwn-*"] }\n')
    return directory


@pytest.fixture(autouse=True)
def wide(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is drawn must not hang on the terminal of whoever runs the tests."""
    monkeypatch.setenv("COLUMNS", "200")


@pytest.fixture(autouse=True)
def bare(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disks of whoever runs the tests, and a daemon there, are no matter of theirs."""
    monkeypatch.setattr(this_node, "scan", lambda _socket: this_node.NodeSnapshot((), None))


@pytest.fixture
def any_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """A policy gets no warning for its owner or mode, which depend on who runs the test."""
    monkeypatch.setattr(lint, "_check_permissions", lambda _: [])
