# SPDX-License-Identifier: GPL-2.0-or-later
"""``fence confirm`` is never offered without its warning, and asks a person who types it."""

from __future__ import annotations

import json
import os
import pty
import select
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from audit_samples import OTHER_BOOT
from cli_samples import ROOT, WHO, printed
from hypothesis import given
from hypothesis import strategies as st
from lab_control import Daemon
from lab_waiting import LONG_S

from enforcer.cli.main import main
from enforcer.frontend import advice

COMMAND = f"enforcer fence confirm node-1 --boot-id {OTHER_BOOT}"
NODES = {"nodes": [{"node": "node-1", "boot_id": OTHER_BOOT, "live": False, "last_heard": "2026-11-21T09:58:00Z"}]}
REMEDIES = [COMMAND, f"enforcer fence run node-1; or, if it is off for certain, {COMMAND}; or, only to read: dd"]


def assert_warned(text: str) -> None:
    before, command, _ = text.partition(COMMAND)
    assert command and text.count(COMMAND) == text.count("fence confirm") == 1, text
    assert "make sure that node-1 is off" in " ".join(before.split()), text
    assert COMMAND in map(str.strip, text.splitlines()), text


@pytest.mark.parametrize("remedy", REMEDIES)
@pytest.mark.parametrize("words", ["explain last", "audit ready web"])
def test_a_recorded_remedy_comes_after_the_warning_and_on_one_line(words, remedy, tmp_path: Path, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "50")
    record = {
        **{"schema": 1, "seq": 1, "id": "E-333333-1", "time": "2026-11-21T10:00:00.000Z", "node": "node-3"},
        **{"kind": "mount", "effect": "refuse" if "explain" in words else "would-refuse", "rule": "web"},
        "device": {"dev": "8:16", "name": "sdb", "resources": ["wwn-a"]},
        "holder": {"node": "node-1", "boot_id": OTHER_BOOT, "liveness": "stranded", "resource": "wwn-a"},
        **{"source": "store", "reason": "stranded", "remedy": remedy, "boot_id": "b", "prev": ""},
    }
    (tmp_path / "log").write_text(json.dumps(record) + "\n")
    main([*words.split(), "--file", str(tmp_path / "log")])
    assert_warned(capsys.readouterr().out)


def test_the_who_command_offers_it_once_and_a_hint_warns_too(daemon: Daemon, monkeypatch, capsys) -> None:
    monkeypatch.setenv("COLUMNS", "50")
    said = f"wwn-0x5000c500aa/p1: stranded, node-1 is gone but may still write: {COMMAND}"
    about = [{"message": said, "boot_id": OTHER_BOOT}]
    daemon.replies = {"who": {**WHO, "disagreements": [said], "disagreements_about": about}}
    main(["who", "--socket", str(daemon.path)])
    assert_warned(printed(capsys))
    main(["fence", "--socket", str(daemon.path), "confirm", "node-1"])
    assert_warned(capsys.readouterr().err.replace("hint:", ""))


@given(st.lists(st.text(max_size=8) | st.just(COMMAND), max_size=5))
def test_any_advice_keeps_its_commands_each_below_a_warning(parts: list[str]) -> None:
    lines = advice.split_with_warnings("; ".join(parts))
    assert [advice.is_warning(lines[at - 1]) for at, x in enumerate(lines) if x == COMMAND] == [True] * parts.count(
        COMMAND
    )


def typed(
    daemon: Daemon, answer: bytes, *flags: str, terminal: str = "in out", nodes: object = NODES
) -> tuple[int, str]:
    """Run the command on a terminal. An empty answer is Ctrl-C."""
    daemon.replies = {"who": WHO, "node-list": nodes}
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "enforcer.cli.main", "--socket", str(daemon.path), *COMMAND.split()[1:], *flags]
    stdin, stdout = (theirs if end in terminal.split() else subprocess.DEVNULL for end in ("in", "out"))
    with subprocess.Popen(command, cwd=ROOT, stdin=stdin, stdout=stdout, stderr=theirs, env={"TZ": "UTC"}) as child:
        os.close(theirs)
        shown = b""
        try:
            while True:
                # Python misses a signal that comes just before its read. A person presses the key again.
                if answer or select.select([ours], [], [], 5)[0]:
                    shown += os.read(ours, 4096)
                if shown.endswith(b"[yes/no] "):
                    os.write(ours, answer) if answer else child.send_signal(signal.SIGINT)
        except OSError:  # the other end is closed
            os.close(ours)
        return child.wait(LONG_S), shown.decode()


def confirmed(daemon: Daemon) -> bool:
    return any(request["verb"] == "fence-confirm" for request in daemon.requests)


@pytest.mark.parametrize(("answer", "status"), [(b"yes\n", 0), (b"no\n", 1), (b"\n", 1), (b"\x04", 1), (b"", 130)])
def test_on_a_terminal_it_shows_what_it_frees_and_asks(daemon: Daemon, answer: bytes, status: int) -> None:
    code, shown = typed(daemon, answer)
    assert (code, confirmed(daemon)) == (status, status == 0)
    assert "wwn-0x5000c500aa/p1" in shown and "last heard at 2026-11-21 09:58:00" in shown
    assert "Traceback" not in shown


def test_it_still_asks_if_the_list_of_nodes_cannot_be_read(daemon: Daemon) -> None:
    code, shown = typed(daemon, b"yes\n", nodes={"ok": False, "error": "the store did not answer"})
    assert (code, confirmed(daemon)) == (0, True)
    assert "When it was last heard is not known." in shown


@pytest.mark.parametrize(("flags", "terminal"), [("--yes", "in out"), ("--json", "in out"), ("", "in"), ("", "out")])
def test_every_other_call_is_not_asked(daemon: Daemon, flags: str, terminal: str) -> None:
    assert typed(daemon, b"no\n", *flags.split(), terminal=terminal)[0] == 0
    assert [request["verb"] for request in daemon.requests] == ["fence-confirm"]


@pytest.mark.parametrize("name", ["it's", "a b;c", "'" * 200])
def test_a_name_with_quotes_is_one_word_and_hangs_nothing(name: str) -> None:
    command = f"enforcer fence confirm {shlex.quote(name)} --boot-id {shlex.quote(name)}"
    assert advice.split_with_warnings(f"{command}; or wait")[1:] == [command, "or wait"]
    assert not advice.offers_confirm(f"enforcer fence confirm {name}")


def test_the_who_command_goes_by_what_a_disagreement_is_about_and_not_by_its_message(daemon: Daemon, capsys) -> None:
    about = [
        {"message": "ONE", "luns": ["wwn-0x5000c500aa"], "boot_id": WHO["leases"][0]["holder"]["boot_id"]},
        {"message": "TWO", "luns": ["wwn-0x5000c500aa"]},
        {"message": "THREE", "device": "sdb1"},
        {"message": "sdb1: FOUR of wwn-0x5000c500aaff", "luns": ["wwn-0x5000c500aaff"]},
    ]
    said = [each["message"] for each in about]
    daemon.replies = {"who": {**WHO, "disagreements": said, "disagreements_about": about}, "layers": {}}
    main(["who", "--socket", str(daemon.path)])
    shown = printed(capsys)
    assert [each for each in said if f"! {each}" in shown] == said[1:]
    main(["who", "sdb1", "--json", "--socket", str(daemon.path)])
    assert json.loads(printed(capsys))["disagreements"] == said[:3]


def test_a_hint_that_offers_only_the_taint_gets_the_warning() -> None:
    taint = "kubectl taint node node-1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
    warning = "make sure that node-1 is off or cut off from the storage, and only then:"
    hint = advice.read_hint({"hint": f"look at node-1; or: {taint}"})
    assert advice.hint_lines(hint) == ["hint: look at node-1", warning, f"hint: or: {taint}"]
    assert advice.hint_lines(advice.read_hint({"hint": "kubectl get nodes"})) == ["hint: kubectl get nodes"]
