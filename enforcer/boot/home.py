# SPDX-License-Identifier: GPL-2.0-or-later
"""``python3 -m enforcer.boot.home INSTANCE`` starts the held stacks of one ``enforcer-stack@`` on their home node."""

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
from enforcer.boot.systemd import Systemd
from enforcer.boot.waiting import BOOT_WAITS_S, POLL_S
from enforcer.cli.main import complain
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.frontend.paths import control_socket
from enforcer.util.errors import EnforcerError, Exit, NotRunning
from enforcer.util.json_fields import mappings, text

_ALONE_POLL_S = 10.0
_ANSWER_S = 60.0  # the daemon asks the cluster manager, and reads the whole store
_BOOT_WAITS_S = {"store": BOOT_WAITS_S, "disks": 90.0, "peer": 90.0, "manager": 90.0}  # by the reason


class Homecoming:
    """Starts the stacks of one unit. Methods raise EnforcerError, OSError."""

    def __init__(self, unit: str, client: Client, commands: LayerCommands, systemd: Systemd, output: Output) -> None:
        self._unit, self._client, self._commands = unit, client, commands
        self._systemd, self._output = systemd, output
        self._told: dict[str, str] = {}
        self._since_s: dict[str, float] = {}  # by the reason of a wait
        self._failures = Counter[str]()
        self._done: set[str] = set()
        self._failed: list[str] = []

    def run(self) -> None:
        """Return when each stack runs, or belongs to somebody else."""
        is_alone = False
        while waits := self._advance():
            if not is_alone and not any([self._holds_boot(each) for each in waits]):  # noqa: C419, each notes its time
                is_alone = True
                self._output.line("the boot goes on; the rest starts as soon as it can")
                self._systemd.say_ready()
            time.sleep(_ALONE_POLL_S if is_alone else POLL_S)
        if self._failed:
            raise EnforcerError("; ".join(self._failed), hint="enforcer explain last")

    def _holds_boot(self, wait: str) -> bool:
        if wait == "manager" and not self._systemd.manager_comes():
            return False
        now_s = time.monotonic()
        return now_s - self._since_s.setdefault(wait, now_s) < _BOOT_WAITS_S.get(wait, 0.0)

    def _advance(self) -> set[str]:
        """Start what the daemon names. Returns the reasons to ask again."""
        try:
            stacks = mappings(self._client.ask("home-stack", {"unit": self._unit}), "stacks")
        except NotRunning as error:
            if not self._systemd.daemon_comes():
                raise
            self._say("the stack", f"waits for the daemon: {error}")
            return {"store"}
        return {self._follow(each) for each in stacks if text(each, "name") not in self._done} - {""}

    def _follow(self, verdict: Mapping[str, object]) -> str:
        """Return the reason to ask again about one stack, or ""."""
        name, why, wait = text(verdict, "name"), text(verdict, "why", 1024), text(verdict, "wait")
        if wait:
            self._say(name, f"waits for {why}")
            return wait
        if self._failures[name] < TRIES and (wanted := layers.from_json(verdict.get("layers", ()))):
            if (commands := self._commands.commands(wanted)) is None:
                self._say(name, "waits for its disks")
                return "disks"
            try:
                self._commands.run(name, commands)
            except NotStarted:
                self._failures[name] += 1
                return "peer"  # the next answer tells whether another node was quicker
            if wanted[0].kind != layers.VOLUME:
                self._commands.await_udev()
        elif why:
            self._say(name, f"stays down: {why}")
        elif self._failures[name] == TRIES and verdict.get("layers"):
            self._failed.append(f"{name} has not started")
        self._done.add(name)
        return ""

    def _say(self, name: str, state: str) -> None:
        if self._told.get(name) != state:
            self._told[name] = state
            self._output.line(f"{name} {state}")


def main(arguments: Sequence[str]) -> int:
    """Returns the exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    output, client, systemd = Output(), Client(control_socket(), timeout=_ANSWER_S), Systemd()
    limit = threading.Timer(BOOT_WAITS_S, systemd.say_ready)  # also while a command hangs, or checks a large pool
    limit.daemon = True
    limit.start()
    try:
        Homecoming(arguments[0], client, LayerCommands(output, run_command, Path("/")), systemd, output).run()
        systemd.say_ready()
    except (EnforcerError, OSError) as error:
        complain(error if isinstance(error, EnforcerError) else EnforcerError(str(error)), sys.stderr)
        return Exit.FAILURE
    return Exit.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
