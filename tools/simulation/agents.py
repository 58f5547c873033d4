# SPDX-License-Identifier: GPL-2.0-or-later
"""The fence agent, and the power switches behind it. The product starts it as a child process."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Any

from tools.simulation.conditions import Conditions
from tools.simulation.machine.system import FIRST_PID
from tools.simulation.scheduler import world

# Faults of a node's switch. With each of them the node stays on.
FAULTS = ("switch-fails", "switch-stuck", "switch-says-off", "switch-unreachable")
_METADATA = '<resource-agent><actions><action name="on" automatic="0"/><action name="off"/></actions></resource-agent>'
_CALL_S = (0.2, 1.0)


class Switch:
    """The power switch of one node. ``runs``: how often it was asked for its status."""

    def __init__(self, conditions: Conditions, is_on: Callable[[], bool], switch_off: Callable[[], None]) -> None:
        self.runs = 0
        self._conditions = conditions
        self._is_on = is_on
        self._switch_off = switch_off

    def obey(self, action: str) -> tuple[int, str]:
        """Return the agent's exit code and its output."""
        self.runs += 1
        fault = self._conditions.hit(FAULTS)
        trouble = fault.name if fault else ""
        if trouble == "switch-unreachable" or (trouble, action) == ("switch-fails", "off"):
            return 1, "Failed: Unable to obtain correct plug status"
        if action == "status":
            return (0, "Status: ON") if self._is_on() and trouble != "switch-says-off" else (2, "Status: OFF")
        if not trouble and self._is_on():
            self._switch_off()
        return 0, "Success: Powered OFF"


class Agent(asyncio.SubprocessTransport):
    """One run of the agent. It reads its options from ``stdin``, and prints to ``stdout``."""

    def __init__(self, switches: dict[str, Switch], protocol: Any, stdin: int, stdout: int) -> None:
        super().__init__()
        self._switches = switches
        self._protocol = protocol
        self._options = dict(line.split("=", 1) for line in os.read(stdin, 4096).decode().splitlines())
        self._stdout = os.dup(stdout)
        self._pid = FIRST_PID + next(world.numbers)
        self._loop = asyncio.get_running_loop()
        self._code: int | None = None
        self._exited = self._loop.create_future()
        self._loop.call_later(world.thread.process.dice.uniform(*_CALL_S), self._act)

    def _act(self) -> None:
        if self._code is not None:
            return
        action = self._options["action"]
        code, said = (0, _METADATA) if action == "metadata" else self._switches[self._options["plug"]].obey(action)
        world.say(world.thread.process.name, f"fence agent: {action} {self._options.get('plug', '')}: {code}")
        os.write(self._stdout, f"{said}\n".encode())
        self._end(code)

    def _end(self, code: int) -> None:
        os.close(self._stdout)
        self._code = code
        self._exited.set_result(code)
        self._protocol.process_exited()

    async def _wait(self) -> int:
        """asyncio's ``Process.wait`` calls this."""
        return int(await asyncio.shield(self._exited))

    def get_pid(self) -> int:
        return self._pid

    def get_returncode(self) -> int | None:
        return self._code

    def get_pipe_transport(self, fd: int) -> None:
        return None

    def close(self) -> None:
        if self._code is None:
            self._end(-signal.SIGKILL)
