# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases for names on one node and between two, as programs ask for them: with today's daemon and a real etcd."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_groups import STUBBORN, alive
from lab_lease_nodes import ROOT, Node, until

from enforcer.cli.leased_command import GRACE_S
from enforcer.client import Client, ClientError
from enforcer.node.named_lease_file import read_named

Boot = Callable[..., Node]
ENFORCER = [sys.executable, "-m", "enforcer.cli.main"]


def client(node: Node) -> Client:
    return Client(str(node.socket))


def enforcer(node: Node, *words: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [*ENFORCER, "--socket", str(node.socket), *words]
    return subprocess.run(command, env=environment, capture_output=True, text=True)


def names(node: Node) -> dict[str, str]:
    """Who holds what, as this node hears of it."""
    return {lease["name"]: lease["holder"]["node"] for lease in client(node).leases()}


def test_a_lease_is_one_nodes_until_it_is_released(boot: Boot) -> None:
    one, two = boot("node-1"), boot("node-2")
    with client(one).lease("vip web/1") as lease:
        with pytest.raises(ClientError, match="in use on node-1"):
            client(two).lease("vip web/1")
        with pytest.raises(ClientError, match=f"held by .* \\(pid {os.getpid()}\\) on this node"):
            client(one).lease("vip web/1")
        assert names(two) == {"vip web/1": "node-1"}
        waiting = threading.Thread(target=lambda: client(two).lease("vip web/1", wait=60, stay=True))
        waiting.start()
    waiting.join()
    assert names(one) == {"vip web/1": "node-2"}
    (kept,) = client(one).leases()
    assert kept["token"] > lease.token
    with pytest.raises(ClientError, match="does not hold"):
        client(two).ask("lease-release", name="vip web/1", token=lease.token)
    client(two).ask("lease-release", name="vip web/1")
    assert names(one) == {}


def test_a_lease_ends_with_its_process_or_stays(boot: Boot) -> None:
    node = boot("node-1")
    ask = "import sys, time; from enforcer.client import Client; c = Client(sys.argv[1]); c.lease('ends')"
    program = f"{ask}; c.lease('stays', stay=True); print(flush=True); time.sleep(600)"
    child = subprocess.Popen(
        [sys.executable, "-c", program, str(node.socket)], cwd=ROOT, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL
    )
    assert child.stdout is not None
    child.stdout.readline()
    assert names(node) == {"ends": "node-1", "stays": "node-1"}
    child.kill()
    child.communicate()
    until(lambda: names(node) == {"stays": "node-1"}, "the lease outlives its process")


def test_a_caller_that_goes_away_while_it_waits_gets_nothing(boot: Boot) -> None:
    node = boot("node-1")
    with client(node).lease("job"), socket.socket(socket.AF_UNIX) as peer:
        peer.connect(str(node.socket))
        peer.sendall(json.dumps({"verb": "lease-acquire", "name": "job", "wait": 600}).encode() + b"\n")
        time.sleep(0.2)
    time.sleep(1)  # longer than it takes to ask again
    assert names(node) == {}


@pytest.mark.thorough
@pytest.mark.soak
def test_all_that_a_command_has_started_ends_before_the_lease_is_released(boot: Boot, tmp_path: Path) -> None:
    """What it leaves behind ignores SIGTERM, and has left its session."""
    node, pids = boot("node-1"), tmp_path / "pids"
    shell = f'"$0" -c "$1" {pids} & until [ "$(wc -l < {pids})" = 2 ]; do sleep 0.01; done 2>/dev/null; exit 3'
    done = enforcer(node, "lease", "run", "job", "--", "sh", "-c", shell, sys.executable, STUBBORN)
    assert (done.returncode, done.stderr) == (3, "")
    assert len(pids.read_text().split()) == 2 and alive(pids) == []
    assert names(node) == {} and read_named(node.where / "run") == ()


@pytest.mark.thorough
def test_the_next_daemon_knows_whose_the_leases_are(boot: Boot) -> None:
    one = boot("node-1")
    client(one).lease("stays", stay=True)
    one.run("job")
    until(one.times, "the command does not run")
    one.hurt("daemon", signal.SIGKILL)
    one.hurt("runner", signal.SIGKILL)
    assert one.writes(), "nobody is there to end it"
    one.start("daemon")
    until(one.ready, "the daemon is not back")
    until(lambda: names(one) == {"stays": "node-1"}, "the lease of a process that has ended stays")
    assert not one.writes()


@pytest.mark.thorough
def test_a_daemon_that_cannot_know_whose_they_are_releases_none_and_grants_none(boot: Boot) -> None:
    one = boot("node-1", cut="0s")  # or the revoker, which reads the same file, gives no sign of life
    one.run("job")
    until(one.times, "the command does not run")
    one.hurt("daemon", signal.SIGKILL)
    book = one.where / "run/named.json"
    whole = book.read_text()
    book.write_text(whole[:-9])
    one.start("daemon")
    until(one.ready, "the daemon is not back")
    with pytest.raises(ClientError, match=r"named.json is damaged") as error:
        client(one).lease("job")
    assert "restart enforcerd" in error.value.hint
    time.sleep(4)  # longer than it takes to compare with the store
    assert names(one) == {"job": "node-1"} and one.writes()
    book.write_text(whole)


def test_drain_ends_commands_and_leases(boot: Boot) -> None:
    one = boot("node-1")
    client(one).lease("stays", stay=True)
    one.run("job")
    until(one.times, "the command does not run")
    done = enforcer(one, "drain", "--wait", "60")
    assert (done.returncode, done.stdout) == (0, "nothing is held here\n"), done.stderr
    assert not one.writes() and names(one) == {}


def test_ctrl_c_ends_a_command_and_a_second_one_does_not_wait_for_it(boot: Boot, tmp_path: Path) -> None:
    """The command ignores SIGTERM, and gets no signal from a terminal."""
    node, pids = boot("node-1"), tmp_path / "pids"
    command = [*ENFORCER, "--socket", str(node.socket), "lease", "run", "job", "--"]
    runner = subprocess.Popen([*command, sys.executable, "-c", STUBBORN, str(pids)], cwd=ROOT)
    until(lambda: pids.exists() and pids.read_text().count("\n") == 2, "the command does not run")
    began = time.monotonic()
    runner.send_signal(signal.SIGINT)
    time.sleep(0.5)
    assert runner.poll() is None and len(alive(pids)) == 2, "it has time to end"
    runner.send_signal(signal.SIGINT)
    assert runner.wait() == 128 + signal.SIGINT
    assert alive(pids) == [] and names(node) == {}
    print(f"ended after {time.monotonic() - began:.1f} s of {GRACE_S:g} s")


@pytest.mark.thorough
def test_what_the_caller_ignores_ends_no_command(boot: Boot, tmp_path: Path) -> None:
    """As under nohup, or in the background of a script."""
    node, began, goes_on = boot("node-1"), tmp_path / "began", tmp_path / "go-on"
    command = f"touch {began}; until test -e {goes_on}; do sleep 0.05; done; exit 5"
    words = [*ENFORCER, "--socket", str(node.socket), "lease", "run", "job", "--", "sh", "-c", command]
    runner = subprocess.Popen(["sh", "-c", 'trap "" HUP INT CHLD; exec "$@"', "sh", *words], cwd=ROOT)
    until(began.exists, "the command does not run")
    for number in (signal.SIGHUP, signal.SIGINT):
        runner.send_signal(number)
    time.sleep(0.5)
    assert runner.poll() is None and names(node) == {"job": "node-1"}
    goes_on.touch()
    assert runner.wait() == 5


def test_a_name_that_is_waited_for_gets_no_cut_that_was_withdrawn_meanwhile(boot: Boot) -> None:
    one, two = boot("node-1"), boot("node-2")
    with client(two).lease("job"):
        one.run("job", wait_s=60)
        until(lambda: read_named(one.where / "run"), "it does not wait")
        one.file.write_text(one.file.read_text().replace('pauses = "no"', 'pauses = "yes"'))
        client(one).ask("policy-reload")
    until(one.times, "the command does not run")
    assert [lease["guarantee"] for lease in client(two).leases()] == ["none"]
    assert not read_named(one.where / "run")[0].promised, "a rebuild of the store would take the cut from there"
