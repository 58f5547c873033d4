# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Pacemaker whose nodes each run a real daemon, on the rig's gate. The cluster's agents ask that daemon."""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from collections.abc import Sequence
from typing import Any

from daemon_node import SETTINGS
from lab_pacemaker import Lab
from lab_pacemaker_node import HERE, PATIENCE_S, ROOT, Node, wait_for

POLICY = "/run/policy.d/10-site.toml"
_SETTINGS = """[cluster]
view = "pacemaker"
power_agents = ["fence_lab"]
[paths]
state_dir = "/run/state"
log_dir = "/run/log"
policy_dirs = ["/run/policy.d"]
"""


class GatedLab(Lab):
    """Its agents use their devices unasked until a daemon is started. The store is sqlite by default."""

    def python(self, program: str = "daemon_node.py") -> list[str]:
        return super().python(program)

    def start_daemon(self, node: Node, devices: Sequence[str] = (), more_settings: str = "") -> None:
        """Return when it answers. ``devices``: the LUNs that it sees; by default that of the first resource."""
        node.run("sh", "-c", "mkdir -p /run/state /run/log /run/policy.d; rm -rf /run/machine /run/daemon.pid")
        self.put(node, SETTINGS, _SETTINGS + more_settings)
        shell = ("sh", "-c", '"$@"; exit', "sh")  # nsenter would stop with a child of its own that is stopped
        child = node.start(*shell, "env", *self.python(), "daemon", *(devices or [self.device]))
        wait_for(
            "a daemon", lambda: child.poll() is not None or self.sh(node, "test -s /run/daemon.pid").returncode == 0
        )
        assert child.poll() is None, (self.place / "stderr").read_text()[-3000:]

    def start_keeper(self, node: Node, store: str) -> None:
        """``store``: that section of the settings, which the daemon needs too. The node gets a boot id of its own."""
        node.run("mkdir", "-p", "/run/state")
        self.put(node, "/run/boot_id", str(uuid.uuid4()))
        node.run("mount", "--bind", "/run/boot_id", "/proc/sys/kernel/random/boot_id")
        self.put(node, SETTINGS, _SETTINGS + store)
        node.start("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "enforcer.keeper.main", "--config", SETTINGS)

    def end_daemon(self, node: Node, signal: str = "TERM") -> None:
        node.run(
            "sh", "-c", f"pid=$(cat /run/daemon.pid); kill -{signal} $pid; while [ -e /proc/$pid ]; do sleep .1; done"
        )

    def protect(self, devices: Sequence[str] = (), *, promote: bool = True) -> None:
        """Start the daemons, generate the rules, and enforce them."""
        for node in self.nodes:
            self.start_daemon(node, devices)
            self.put(node, POLICY, self.enforcer(node, "policy", "generate", check=True).stdout)
            self.enforcer(node, "policy", "reload", check=True)
        for node in self.nodes if promote else ():
            self.enforcer(node, "policy", "promote", "--all", check=True)

    def enforcer(self, node: Node, *words: str, check: bool = False) -> subprocess.CompletedProcess[str]:
        program = ("env", f"PYTHONPATH={ROOT}:{HERE}", sys.executable, str(HERE / "daemon_node.py"), "command")
        done = _finish(node.enter(*program, *words))
        assert not (check and done.returncode), done.stdout + done.stderr
        return done

    def may_use(self, node: Node, device: str, kind: str = "mount") -> bool:
        """Ask the daemon for a program that Pacemaker has not started. ``kind`` may be "write-open"."""
        return _finish(node.enter("env", *self.python(), "agent", device, f"kind={kind}")).returncode == 0

    def records(self, node: Node, effect: str = "refuse") -> list[dict[str, Any]]:
        """List the records of the audit log that have this effect."""
        return [each for each in self.all_records(node) if each.get("effect") == effect]

    def all_records(self, node: Node) -> list[dict[str, Any]]:
        return [*map(json.loads, node.run("cat", "/run/log/audit.jsonl").splitlines())]

    def put(self, node: Node, path: str, text: str) -> None:
        node.run("sh", "-c", 'printf %s "$1" > "$2"', "sh", text, path)

    def sh(self, node: Node, script: str) -> subprocess.CompletedProcess[str]:
        return _finish(node.enter("sh", "-c", script))


def _finish(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=PATIENCE_S)
