# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --boot-option`` shows its commands, and runs them only after a yes."""

from __future__ import annotations

import io
import json
import os
import sys
from pathlib import Path

import pytest
from lab_boot_loaders import ACTIVE, OPTION, Tree

from enforcer.cli.main import main
from enforcer.cli.setup import boot_option
from enforcer.kernel import prerequisites
from enforcer.util.errors import Exit

SETUP = ["setup", "--boot-option"]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tree:
    made = Tree(tmp_path, "Debian")
    monkeypatch.setattr(boot_option, "ROOT_DIR", tmp_path)
    monkeypatch.setenv("PATH", made.path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "sync", lambda: None)
    return made


def test_it_shows_the_commands_and_runs_them_after_a_yes(
    tree: Tree, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    commands = tree.change().commands
    monkeypatch.setattr(sys, "stdin", Terminal("yes\n"))
    assert main(SETUP) == 0
    shown, _, after = capsys.readouterr().out.partition("[yes/no]")
    assert all(command in shown for command in commands) and "only a reboot is missing" in after
    assert tree.lists() == [OPTION]


@pytest.mark.parametrize(
    ("answers", "more", "user", "code"),
    [
        (Terminal("no\n"), [], 0, 1),
        (Terminal(""), [], 0, 1),
        (io.StringIO("yes\n"), [], 0, 2),
        (None, [], 0, 2),
        (None, ["--yes"], 1000, 4),
        (None, ["--yes", "--root", "/nowhere"], 0, 2),
    ],
)
def test_nothing_changes_without_a_yes_of_root(
    tree: Tree, monkeypatch: pytest.MonkeyPatch, answers: object, more: list[str], user: int, code: int
) -> None:
    before = tree.files()
    monkeypatch.setattr(sys, "stdin", answers)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert main([*SETUP, *more]) == code and tree.files() == before


def test_json_lists_what_has_run_and_a_second_run_does_nothing(tree: Tree, capsys: pytest.CaptureFixture[str]) -> None:
    for commands in (tree.change().commands, ()):
        assert main([*SETUP, "--yes", "--json"]) == 0
        done = [{"did": "ran", "what": command} for command in commands]
        assert json.loads(capsys.readouterr().out) == {"schema": 1, "done": done, "reboot": True}


def test_a_kernel_with_bpf_needs_nothing(tree: Tree, capsys: pytest.CaptureFixture[str]) -> None:
    tree.write({"sys/kernel/security/lsm": f"{ACTIVE},bpf"})
    before = tree.files()
    assert main([*SETUP, "--yes"]) == 0 and tree.files() == before and "reboot" not in capsys.readouterr().out


def test_an_unknown_list_is_not_replaced_by_bpf_alone(tree: Tree) -> None:
    (tree.top / "sys/kernel/security/lsm").unlink()
    before = tree.files()
    assert main([*SETUP, "--yes"]) == Exit.NOT_INSTALLED and tree.files() == before


@pytest.mark.parametrize(("script", "said"), [("exit 3", "status 3: update-grub"), ("true", "lack the option")])
def test_a_tool_that_does_not_do_its_work_is_no_success(
    tree: Tree, capsys: pytest.CaptureFixture[str], script: str, said: str
) -> None:
    tree.write({"usr/sbin/update-grub": script})
    assert main([*SETUP, "--yes"]) == 1 and said in capsys.readouterr().err


def test_the_commands_of_doctor_can_be_pasted_from_a_narrow_terminal(
    tree: Tree, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(prerequisites, "Path", lambda path: tree.top / str(path).lstrip("/"))
    monkeypatch.setenv("COLUMNS", "60")
    assert main(["doctor"]) == Exit.NOT_INSTALLED
    below = capsys.readouterr().out.partition("as root:\n")[2].splitlines()
    tree.type(line for line in below if line.startswith("    "))
    assert tree.lists() == [OPTION]
