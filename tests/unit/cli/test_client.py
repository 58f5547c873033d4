# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer.client``, for programs of others: it stands alone, and every failure is one error with a hint."""

from __future__ import annotations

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


def test_it_tells_daemons_that_know_leases_from_older_ones(daemon: Daemon) -> None:
    daemon.replies = {"hello": {"protocol": 1, "version": "1", "verbs": []}}
    assert Client(str(daemon.path)).protocol() == 1
    daemon.replies = {"hello": {"ok": False, "error": "unknown verb 'hello'", "hint": "?", "exit": 2}}
    assert Client(str(daemon.path)).protocol() == 0


def test_a_lease_is_given_back_under_its_own_token_also_after_an_error(daemon: Daemon) -> None:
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
