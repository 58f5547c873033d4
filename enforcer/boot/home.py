# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts the held stacks of one ``enforcer-stack@`` on their home node.

It runs as ``python3 -m enforcer.boot.home INSTANCE``.
"""

from __future__ import annotations

import io
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from enforcer.boot.fstab import layers
from enforcer.boot.layer_commands import TRIES, LayerCommands, NotStarted, run_command
from enforcer.boot.systemd import BootSystemd
from enforcer.boot.waiting import BOOT_TIMEOUT_S, POLL_S
from enforcer.cli.main import print_error
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.frontend.paths import control_socket
from enforcer.util.errors import EnforcerError, Exit, NotRunning
from enforcer.util.json_fields import mappings, text

_BACKGROUND_POLL_S = 10.0
_ANSWER_TIMEOUT_S = 60.0  # the daemon asks the cluster manager, and reads the whole store
_BOOT_WAITS_S = {"store": BOOT_TIMEOUT_S, "disks": 90.0, "peer": 90.0, "manager": 90.0}  # by the reason


class HomeStackStarter:
    """Starts the stacks of one unit. Methods raise EnforcerError, OSError."""

    def __init__(
        self, unit: str, client: ControlClient, commands: LayerCommands, systemd: BootSystemd, output: Output
    ) -> None:
        self._unit, self._client, self._commands = unit, client, commands
        self._systemd, self._output = systemd, output
        self._reported: dict[str, str] = {}
        self._since_s: dict[str, float] = {}  # by the reason of a wait
        self._failures = Counter[str]()
        self._done: set[str] = set()
        self._failed: list[str] = []

    def run(self) -> None:
        """Start the stacks, and return when each one runs or belongs to somebody else."""
        in_background = False
        while waits := self._advance():
            if not in_background and not any([self._delays_boot(each) for each in waits]):  # noqa: C419, each notes its time
                in_background = True
                self._output.line("the boot goes on; the rest starts as soon as it can")
                self._systemd.notify_ready()
            time.sleep(_BACKGROUND_POLL_S if in_background else POLL_S)
        if self._failed:
            raise EnforcerError("; ".join(self._failed), hint="enforcer explain last")

    def _delays_boot(self, wait: str) -> bool:
        if wait == "manager" and not self._systemd.is_manager_expected():
            return False
        now_s = time.monotonic()
        return now_s - self._since_s.setdefault(wait, now_s) < _BOOT_WAITS_S.get(wait, 0.0)

    def _advance(self) -> set[str]:
        """Start what the daemon names. Returns the reasons to ask again."""
        try:
            stacks = mappings(self._client.ask("home-stack", {"unit": self._unit}), "stacks")
        except NotRunning as error:
            if not self._systemd.is_daemon_expected():
                raise
            self._report("the stack", f"waits for the daemon: {error}")
            return {"store"}
        return {self._apply_verdict(each) for each in stacks if text(each, "name") not in self._done} - {""}

    def _apply_verdict(self, verdict: Mapping[str, object]) -> str:
        """Act on the daemon's verdict for one stack.

        Returns the reason to ask again, or "".
        """
        name, why, wait = text(verdict, "name"), text(verdict, "why", 1024), text(verdict, "wait")
        if wait:
            self._report(name, f"waits for {why}")
            return wait
        if self._failures[name] < TRIES and (wanted := layers.from_json(verdict.get("layers", ()))):
            if (commands := self._commands.commands(wanted)) is None:
                self._report(name, "waits for its disks")
                return "disks"
            try:
                self._commands.run(name, commands)
            except NotStarted:
                self._failures[name] += 1
                return "peer"  # the next answer shows whether another node was quicker
            if wanted[0].kind != layers.VOLUME:
                self._commands.await_udev()
        elif why:
            self._report(name, f"stays down: {why}")
        elif self._failures[name] == TRIES and verdict.get("layers"):
            self._failed.append(f"{name} has not started")
        self._done.add(name)
        return ""

    def _report(self, name: str, state: str) -> None:
        if self._reported.get(name) != state:
            self._reported[name] = state
            self._output.line(f"{name} {state}")


def main(arguments: Sequence[str]) -> int:
    """Start the stacks of one unit, and return the exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    output, client, systemd = Output(), ControlClient(control_socket(), timeout=_ANSWER_TIMEOUT_S), BootSystemd()
    limit = threading.Timer(BOOT_TIMEOUT_S, systemd.notify_ready)  # also while a command hangs, or checks a large pool
    limit.daemon = True
    limit.start()
    try:
        HomeStackStarter(arguments[0], client, LayerCommands(output, run_command, Path("/")), systemd, output).run()
        systemd.notify_ready()
    except (EnforcerError, OSError) as error:
        print_error(error if isinstance(error, EnforcerError) else EnforcerError(str(error)), sys.stderr)
        return Exit.FAILURE
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
