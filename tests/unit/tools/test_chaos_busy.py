# SPDX-License-Identifier: GPL-2.0-or-later
"""The busy processes beside a chaos run, and the judge of restarts."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from enforcer.linux.descriptors import pidfd_open
from enforcer.node import single_instance
from enforcer.util.errors import EnforcerError
from tools.chaos import __main__ as chaos
from tools.chaos.faults import ACTS, Scene
from tools.lab.restarts import STARTS, Restarts

ROOT = Path(__file__).resolve().parents[3]
PROGRAMS = ("enforcerd", "keeper", "revoker")
# In a process of its own, because whoever starts a process of the lab gets its priority.
RUN = """
import os, signal, sys
from tools.chaos.busy import busy_processes
from tools.lab import pace, process

signal.signal(signal.SIGINT, signal.default_int_handler)
with busy_processes(2) as busy:
    assert not pace._watched
    machine = process.start(["sleep", "600"], process.Path(os.devnull))
    print(machine.pid, *(each.pid for each in busy), flush=True)
    sys.stdin.read()
"""


def weight(pid):
    group = Path(f"/proc/{pid}/autogroup")
    return os.getpriority(os.PRIO_PROCESS, pid), os.getsid(pid) == pid, group.exists() and group.read_text().split()[1:]


@pytest.mark.parametrize("end", [None, signal.SIGINT, signal.SIGKILL])
def test_busy_processes_weigh_as_much_as_a_machine_and_end_with_the_run(end):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", RUN], cwd=ROOT, start_new_session=True, **pipes) as run:
        machine, *busy = map(int, run.stdout.readline().split())
        handles = [pidfd_open(pid) for pid in busy]
        assert [weight(pid) for pid in busy] == [weight(machine)] * 2
        for pid in (machine, *busy):  # until then, setpriv may not have asked for the signal
            while Path(f"/proc/{pid}/comm").read_text() == "setpriv\n":
                os.sched_yield()
        if end:
            run.send_signal(end)
            run.wait()
    for handle in handles:
        assert select.select([handle], [], [], 60)[0]
        os.close(handle)


@pytest.mark.parametrize("count", ["-1", "4000"])
def test_a_senseless_number_of_busy_processes_is_refused(count, capsys):
    with pytest.raises(SystemExit):
        chaos.main(["--busy", count, "--list"])
    assert "from 0 to" in capsys.readouterr().err


class Guest:
    """The files of a node whose three daemons have started."""

    name = "node1"
    alive = True

    def __init__(self, boot_id="first"):
        self.boot_id = boot_id
        self.files = {STARTS: ""}
        self.pids = {}
        for program in PROGRAMS:
            self.start(program)

    def start(self, program):
        pid = self.pids[program] = 100 + self.files[STARTS].count("\n")
        self.files[STARTS] += f"{program} {pid}\n"
        self.files[f"/proc/{pid}/stat"] = f"{pid} (python) S 1"

    def restart(self, program):
        del self.files[f"/proc/{self.pids[program]}/stat"]
        self.start(program)

    def ask(self, request, _timeout_s):
        assert self.alive
        return {"texts": {path: text for path, text in self.files.items() if path == request["texts"]}}

    def run(self, _command):
        """Signals are the business of each test."""

    def power_off(self):
        self.alive = False


def accused(restarts, *nodes):
    restarts.check(nodes, "a step")
    return Counter(problem.split()[0] for problem in restarts.problems)


def inflict(fault, restarts, node):
    ACTS[fault][0](Scene(SimpleNamespace(restarts=restarts), node, None))


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_restart_that_nobody_asked_for_is_reported_once(program):
    restarts, node = Restarts(), Guest()
    assert not accused(restarts, node)
    node.restart(program)
    assert accused(restarts, node) == accused(restarts, node) == {program: 1}


def test_a_daemon_that_is_dead_and_not_replaced_is_reported():
    node = Guest()
    node.files[f"/proc/{node.pids['keeper']}/stat"] = "101 (python) Z 1"
    assert accused(Restarts(), node) == {"keeper": 1}


@pytest.mark.parametrize(
    ("fault", "ended", "unasked"),
    [
        ("kill-enforcerd", ["enforcerd"], []),
        ("kill-enforcerd", ["enforcerd", "enforcerd"], ["enforcerd"]),
        ("kill-enforcerd", ["enforcerd", "keeper"], ["keeper"]),
        ("kill-keeper", ["keeper"], []),
        ("stop-enforcerd", ["enforcerd"], []),
        ("stop-enforcerd", ["enforcerd", "enforcerd"], ["enforcerd"]),
        ("stop-keeper", ["enforcerd"], ["enforcerd"]),
    ],
)
def test_a_fault_excuses_one_end_of_the_daemon_that_it_hits(fault, ended, unasked):
    restarts, node = Restarts(), Guest()
    inflict(fault, restarts, node)
    for program in ended:
        node.restart(program)
    assert accused(restarts, node) == Counter(unasked)


def test_a_stop_excuses_nothing_after_its_step():
    restarts, node = Restarts(), Guest()
    inflict("stop-enforcerd", restarts, node)
    assert not accused(restarts, node)
    node.restart("enforcerd")
    assert accused(restarts, node) == {"enforcerd": 1}


def test_a_kill_excuses_nothing_in_another_boot():
    restarts, other = Restarts(), Guest("second")
    inflict("kill-enforcerd", restarts, Guest())
    other.restart("enforcerd")
    assert accused(restarts, other) == {"enforcerd": 1}


def test_a_power_off_hides_no_restart():
    restarts, node = Restarts(), Guest()
    node.restart("revoker")
    inflict("power-off", restarts, node)
    assert accused(restarts, node) == {"revoker": 1}


def test_a_second_instance_that_yields_is_no_restart(tmp_path):
    single_instance.lock("enforcer-keeper", tmp_path / "lock")
    with pytest.raises(EnforcerError) as refusal:
        single_instance.lock("enforcer-keeper", tmp_path / "lock")
    node = Guest()
    node.files[STARTS] += "keeper 999\n"
    node.files["/run/keeper.log"] = str(refusal.value)
    assert not accused(Restarts(), node)
