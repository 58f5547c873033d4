# SPDX-License-Identifier: GPL-2.0-or-later
"""The programs that call the simulated kernel, as /proc shows them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tools.simulation.machine.system import FIRST_PID
from tools.simulation.scheduler import world


@dataclass(eq=False)
class Task:
    """``signal``: "restart" or "kill", which comes ``signal_s`` into its wait for the daemon."""

    pid: int
    comm: str
    proc: Path
    signal: str = ""
    signal_s: float = 0.0
    refused_before: bool = False


@contextlib.contextmanager
def running(*command: str, signal: str = "", signal_s: float = 0.0) -> Iterator[Task]:
    """Let the calling thread be a program."""
    pid = FIRST_PID + next(world.numbers)
    proc = world.thread.process.host.root / f"proc/{pid}"
    proc.mkdir()
    (proc / "stat").write_bytes(f"{pid} ({command[0]}) S{' 0' * 49}\n".encode())
    if len(command) > 1:
        (proc / "comm").write_text(command[0])
        (proc / "cmdline").write_text("".join(f"{word}\0" for word in command))
    try:
        yield Task(pid, command[0], proc, signal, signal_s)
    finally:
        for file in proc.iterdir():
            file.unlink()
        proc.rmdir()
