# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the commands of steps, each with a time limit, and never in a shell.

Where systemd runs, each command is in a scope of its own. So what it leaves behind, such as the server of a FUSE
filesystem, outlives the daemon. ``systemd-run --scope`` replaces itself by the command and needs no D-Bus, so it works
early in the boot, too (src/run/run.c of systemd 252 and 257).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import signal
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import BinaryIO, NamedTuple

from enforcer.model.escape import for_terminal, from_bytes
from enforcer.model.programs import PREPARING, Heard

Command = tuple[str, ...]
SCOPE = "enforcer-prepare-"  # how the names of the scopes begin
_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LC_ALL": "C.UTF-8",
    PREPARING: "1",
}
# With its default dependencies, no scope could begin during a shutdown, and nothing would be taken back then.
_IN_A_SCOPE = ("systemd-run", "--scope", "--quiet", "--collect", "--property=DefaultDependencies=no")
_KEPT_BYTES, _ENDLESS = 2048, 1 << 62
_END_S = 2.0  # who was killed has ended by then, or waits for a disk
_SHOWN = 300
_OUR_SCOPE = re.compile(rf"0::(/.*/{SCOPE}[0-9-]+\.scope)$", re.MULTILINE)


class StepFailed(Exception):
    """One clause for people, escaped."""


class Ended(NamedTuple):
    """What came of a command."""

    code: int  # negative: a signal
    heard: bytes  # the end of what it said

    @property
    def said(self) -> str:
        """Its last words, on one line, escaped."""
        lines = [line.strip() for line in self.heard.splitlines() if line.strip()]
        return from_bytes(b"; ".join(lines[-3:]))[:_SHOWN]


def shown(command: Command) -> str:
    """A command as one would type it, for people."""
    return for_terminal(shlex.join(command), _SHOWN)


class Commands:
    """``scopes``: whether systemd runs here. ``steps``: False for commands that are none, and leave nothing behind."""

    def __init__(self, *, scopes: bool | None = None, steps: bool = True) -> None:
        self._scopes = steps and (Path("/run/systemd/system").is_dir() if scopes is None else scopes)
        self._steps = steps
        self._environment = {name: value for name, value in _ENVIRONMENT.items() if steps or name != PREPARING}
        self._numbers = count(1)
        self._lasting = set[asyncio.Task[int]]()

    async def call(self, command: Command, within_s: float, *, reads: bytes = b"") -> None:
        """Raises StepFailed unless it ends well and in time. ``reads``: what its standard input holds."""
        ended = await self.run(command, within_s, reads=reads)
        if ended.code:
            raise StepFailed(f"{shown(command)} failed: {ended.said or f'exit code {ended.code}'}")

    async def run(self, command: Command, within_s: float, *, keep: int = _KEPT_BYTES, reads: bytes = b"") -> Ended:
        """Raises StepFailed if it cannot be started or does not end in time. Then nothing of it is left running."""
        ours, theirs = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(theirs, True)
        heard = Heard(ours, keep, _ENDLESS)
        try:
            child = await self._start(command, theirs, reads)
        except OSError as error:
            os.close(ours)
            raise StepFailed(f"{shown(command[:1])} cannot be started: {error.strerror}") from None
        finally:
            os.close(theirs)
        heard.listen()
        try:
            async with asyncio.timeout(within_s):
                code = await child.wait()
            return Ended(code, heard.rest())
        except TimeoutError:
            raise StepFailed(f"{shown(command)} did not end within {within_s:.3g} s") from None
        finally:
            heard.stop()
            os.close(ours)
            if child.returncode is None:
                await self._kill(child)
            elif not self._steps:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)

    async def talk(self, command: Command, **variables: str) -> asyncio.subprocess.Process:
        """Start a program that reads lines and answers. Raises OSError."""
        return await self._spawn(command, asyncio.subprocess.PIPE, asyncio.subprocess.PIPE, variables)

    async def _start(self, command: Command, output: int, reads: bytes) -> asyncio.subprocess.Process:
        with _in_memory(reads) as file:
            return await self._spawn(command, file.fileno(), output, {})

    async def _spawn(
        self, command: Command, reads: int, output: int, variables: Mapping[str, str]
    ) -> asyncio.subprocess.Process:
        scope = f"{SCOPE}{os.getpid()}-{next(self._numbers)}"
        before = (*_IN_A_SCOPE, f"--unit={scope}", "--") if self._scopes else ()
        child = await asyncio.create_subprocess_exec(
            *before,
            *command,
            stdin=reads,
            stdout=output,
            stderr=output if output >= 0 else None,
            env={**self._environment, **variables},
            cwd="/",
            start_new_session=True,
            umask=0o022,
        )
        with contextlib.suppress(OSError):  # the daemon itself is the last to be killed for want of memory
            Path(f"/proc/{child.pid}/oom_score_adj").write_text("0")
        return child

    async def _kill(self, child: asyncio.subprocess.Process) -> None:
        """With all that it has started."""
        with contextlib.suppress(OSError):
            if found := _OUR_SCOPE.search(Path(f"/proc/{child.pid}/cgroup").read_text()):
                Path(f"/sys/fs/cgroup{found[1]}/cgroup.kill").write_text("1")
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        wait = asyncio.ensure_future(child.wait())
        self._lasting.add(wait)
        wait.add_done_callback(self._lasting.discard)
        await asyncio.wait({wait}, timeout=_END_S)


def _in_memory(data: bytes) -> BinaryIO:
    file = open(os.memfd_create("input", os.MFD_CLOEXEC), "w+b")  # noqa: SIM115, the caller closes it
    file.write(data)
    file.seek(0)
    return file
