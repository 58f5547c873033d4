# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer.client``, for programs of others: it stands alone, and every failure is one error with a hint."""

from __future__ import annotations

import json
import math
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from lab_control import Daemon

from enforcer import client as module
from enforcer.client import Client, ClientError


def test_it_may_be_copied_into_a_program(tmp_path: Path) -> None:
    copy = tmp_path / "borrowed.py"
    copy.write_text(Path(module.__file__).read_text())
    subprocess.run([sys.executable, "-I", "-S", str(copy)], check=True, cwd=tmp_path)


def test_it_distinguishes_daemons_that_know_leases_from_older_ones(daemon: Daemon) -> None:
    daemon.replies = {"hello": {"protocol": 1, "version": "1", "verbs": []}}
    assert Client(str(daemon.path)).protocol() == 1
    daemon.replies = {"hello": {"ok": False, "error": "unknown verb 'hello'", "hint": "?", "exit": 2}}
    assert Client(str(daemon.path)).protocol() == 0


def test_a_lease_is_released_under_its_own_token_also_after_an_error(daemon: Daemon) -> None:
    daemon.replies = {"lease-acquire": {"name": "job", "token": 7, "group": "", "ends_in_time": False}}
    with pytest.raises(ZeroDivisionError), Client(str(daemon.path)).lease("job", wait=3) as lease:
        assert (lease.name, lease.token) == ("job", 7)
        raise ZeroDivisionError
    asked, released = daemon.requests
    assert asked == {"verb": "lease-acquire", "name": "job", "wait": 3, "stay": False}
    assert released == {"verb": "lease-release", "name": "job", "token": 7}


def test_every_failure_is_one_kind_of_error(daemon: Daemon, tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="does not answer") as error:
        Client(str(tmp_path / "none.sock")).leases()
    assert (error.value.code, error.value.hint) == (7, "systemctl status enforcerd")
    daemon.replies = {"lease-acquire": {"ok": False, "error": "in use on node-1", "hint": "wait", "exit": 1}}
    with pytest.raises(ClientError, match="in use on node-1") as error:
        Client(str(daemon.path)).lease("job")
    assert (error.value.code, error.value.hint) == (1, "wait")
    for raw in (b"", b"nonsense\n", b"[]\n"):
        daemon.raw = raw
        with pytest.raises(ClientError):
            Client(str(daemon.path)).leases()


CALLS = {
    "protocol": Client.protocol,
    "lease": lambda client: client.lease("job"),
    "leases": Client.leases,
    "events": lambda client: list(client.events()),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_broken_answer_is_an_error_of_its_own(daemon: Daemon, call: str) -> None:
    for daemon.raw in (
        *(b'{"ok": true, "da', b"nonsense\n", b"\xff\n", b"7\n", b"[" * 100_000 + b"\n", b'{"ok": true}\n'),
        *(b'{"ok": true, "data": 7}\n', b'{"ok": true, "data": {}}\n', b'{"ok": false, "exit": "x"}\n'),
        b'{"ok": true, "data": {"protocol": "x", "token": null, "trouble": "", "leases": [7]}}\n',
    ):
        with pytest.raises(ClientError) as error:
            CALLS[call](Client(str(daemon.path)))
        assert str(error.value)[0].isalpha() and error.value.code in (1, 7)


@pytest.mark.parametrize("call", CALLS)
def test_a_socket_that_cannot_be_reached_is_an_error_of_its_own(tmp_path: Path, call: str) -> None:
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(str(tmp_path / "deaf"))
        for path in (tmp_path / "deaf", tmp_path / ("x" * 200), f"{tmp_path}/a\0b", f"{tmp_path}/\ud800"):
            with pytest.raises(ClientError):
                CALLS[call](Client(path))


def test_silence_and_arguments_that_cannot_be_sent_are_errors_of_its_own(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as mute:
        mute.bind(str(tmp_path / "mute"))
        mute.listen()
        client = Client(str(tmp_path / "mute"))
        with pytest.raises(ClientError, match="timed out"):
            client.ask("hello", timeout=0.01)
        for name, wait in (("job", math.inf), ("job", math.nan), ("job", -60), ("job", "1"), (b"job", 0)):
            with pytest.raises(ClientError) as error:
                client.lease(name, wait=wait)
            assert error.value.code == 2


@pytest.mark.parametrize(
    ("raw", "call", "caught"),
    [
        (b'{"event": "mou', "events", json.JSONDecodeError),
        (b'{"ok": true}\n', "leases", KeyError),
        (b"7\n", "events", TypeError),
    ],
)
def test_the_except_clauses_of_older_programs_still_catch(daemon: Daemon, raw: bytes, call: str, caught: type) -> None:
    daemon.raw = raw
    with pytest.raises(caught):
        CALLS[call](Client(str(daemon.path)))
