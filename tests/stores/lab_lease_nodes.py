# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes that lease names from a real etcd, each with all of its programs, and a command that notes when it runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from lab_waiting import LONG_S

from enforcer.frontend.control_client import ControlClient
from enforcer.node import cgroups
from enforcer.node.named_lease_file import read_named
from enforcer.node.run_files import revoker_problem
from enforcer.util.errors import EnforcerError
from tools.lab import pace
from tools.lab.servers.ports import free_ports

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = str(Path(__file__).with_name("lease_programs.py"))
TTL_S = 5
SETTINGS = """
[node]
name = "{name}"
[store]
kind = "etcd"
cluster = "{cluster}"
endpoints = ["http://127.0.0.1:{port}"]
ttl = "{ttl}s"
renew = "0.6s"
[lost]
cut = "{cut}"
hypervisor_pauses = "no"
[keeper]
restart = ["true"]
[daemon]
group = "no-such-group"
[paths]
run_dir = "{where}/run"
state_dir = "{where}/state"
log_dir = "{where}/log"
bpffs = "{where}/no-pins"
policy_dirs = ["{where}/policy.d"]
"""


def until(true: Callable[[], object], what: str) -> None:
    pace.until(LONG_S, true, what, every_s=0.02)


@dataclass
class Node:
    """``cut``: time for the end of commands, "0s" for a node that promises nothing."""

    name: str
    where: Path
    cluster: str
    etcd: str
    cut: str = "1s"
    settings: str = SETTINGS
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        (self.where / "policy.d").mkdir(parents=True)
        (self.where / "root/sys/dev/block").mkdir(parents=True)  # a machine without a disk
        (self.where / "policy.d/90-default.toml").write_text('[defaults]\nimplicit = "permit"\n')
        (self._port,) = free_ports(1)
        self.file = self.where / "enforcer.toml"
        told = {"name": self.name, "cluster": self.cluster, "where": self.where, "port": self._port, "cut": self.cut}
        self.file.write_text(self.settings.format(ttl=TTL_S, **told))
        try:
            for program in ("link", "revoker", "keeper", "daemon"):
                self.start(program)
            until(self.ready, f"{self.name} is not ready: see {self.where}/*.err")
        except BaseException:
            self.end()  # no test gets this node, so none would end its programs
            raise

    def start(self, program: str, through: tuple[str, ...] = ()) -> None:
        """Start a program as its unit does. ``through``: a command that prepares something and then executes it."""
        if program == "keeper":
            command = ["-m", "enforcer.keeper.main", "--config", str(self.file)]
        elif program == "link":
            command = [PROGRAMS, program, str(self._port), str(urlsplit(self.etcd).port)]
        else:
            command = [PROGRAMS, program, str(self.file)]
        self.running[program] = self.spawn(program, *command, through=through)

    def spawn(self, name: str, *command: str, through: tuple[str, ...] = ()) -> subprocess.Popen[bytes]:
        with (self.where / f"{name}.err").open("ab") as errors:
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            return subprocess.Popen(
                [*through, sys.executable, *command],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=errors,
                stderr=errors,
            )

    @property
    def socket(self) -> Path:
        return self.where / "run/control.sock"

    def ready(self) -> bool:
        if self.cut != "0s" and revoker_problem(self.where / "run", commands=True):
            return False
        try:
            keeper = ControlClient(self.socket).ask("status")["keeper"]
        except EnforcerError:
            return False
        return isinstance(keeper, dict) and keeper["alive"] is True and (keeper["deadline_in_s"] or 0) > 0

    def hurt(self, program: str, number: signal.Signals) -> None:
        """Stop or kill one of them, the runner included."""
        self.running[program].send_signal(number)
        if number == signal.SIGKILL:
            self.running[program].wait()

    def stop_command(self) -> None:
        """SIGSTOP to all that runs under a lease here."""
        for named in read_named(self.where / "run"):
            for pid in (Path(named.group) / "cgroup.procs").read_text().split() if named.group else ():
                os.kill(int(pid), signal.SIGSTOP)

    def go_on(self) -> None:
        """Whatever was stopped here."""
        for process in self.running.values():
            process.send_signal(signal.SIGCONT)

    def run(self, name: str, *, wait_s: float = 0) -> None:
        """``enforcer lease run`` with the writer, in the background."""
        command = [sys.executable, PROGRAMS, "writer", str(self.stamps)]
        options = ["--socket", str(self.socket), "lease", "run", "--wait", str(wait_s), name, "--"]
        self.running["runner"] = self.spawn("runner", "-m", "enforcer.cli.main", *options, *command)

    @property
    def stamps(self) -> Path:
        return self.where / "stamps"

    def times(self) -> list[int]:
        """When the command ran, boot clock; the last line may be half written."""
        if not self.stamps.exists():
            return []
        return [int(line.split()[0]) for line in self.stamps.read_text().splitlines(keepends=True) if line[-1:] == "\n"]

    def writes(self) -> bool:
        """True if the command runs now."""
        before = len(self.times())
        time.sleep(0.1)
        return len(self.times()) > before

    def end(self) -> None:
        """Everything that this test has started here."""
        for process in self.running.values():
            process.kill()
            process.wait()
        for named in read_named(self.where / "run"):
            assert not named.group or cgroups.kill_until_gone(Path(named.group), time.monotonic() + LONG_S)
