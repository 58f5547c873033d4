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
from collections.abc import Collection
from itertools import count
from pathlib import Path
from typing import NamedTuple

from enforcer.audit.failures import FailureLog
from enforcer.linux.processes import process, run_async
from enforcer.linux.processes.trusted_programs import PREPARING, SCOPE
from enforcer.util.escape import for_terminal, from_bytes
from enforcer.util.redact import only_program

Argv = tuple[str, ...]
_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LC_ALL": "C.UTF-8",
    PREPARING: "1",
}
# With its default dependencies, no scope could begin during a shutdown, and nothing would be taken back then.
_IN_A_SCOPE = ("systemd-run", "--scope", "--quiet", "--collect", "--property=DefaultDependencies=no")
_NUMBERS = count(1)  # of scopes; one process has several Commands
_VERBATIM = "--expand-environment=no"
_HELP_S, _HELP_BYTES = 10.0, 1 << 16
_KEPT_BYTES = 2048
_UMASK = 0o022
_END_S = 2.0  # who was killed has ended by then, or waits for a disk
_MAX_SHOWN = 300
_OUR_SCOPE = re.compile(rf"/.*/{SCOPE}[0-9-]+\.scope")


class StepFailed(Exception):
    """Failure of a step, as one escaped clause for people.

    It holds neither output nor the arguments of a site's program.
    """

    output_tail = ""  # the command's last words, for root alone


class CommandResult(NamedTuple):
    """The exit code and the output of a command."""

    code: int  # negative: a signal
    output: bytes  # the end of what it said

    @property
    def output_tail(self) -> str:
        """The end of its output, on one line, escaped."""
        lines = [line.strip() for line in self.output.splitlines() if line.strip()]
        return from_bytes(b"; ".join(lines[-3:]))[:_MAX_SHOWN]


def format_command(command: Argv) -> str:
    """Format a command as one would type it, for people."""
    return for_terminal(shlex.join(command), _MAX_SHOWN)


def safe_command_name(command: Argv, *, ours: bool = False) -> str:
    """Format a command so that any reader may see it.

    ``ours`` means that we have built it from names, so its arguments hold no password.
    """
    return format_command(command) if ours else for_terminal("".join(map(only_program, command[:1])), _MAX_SHOWN)


class CommandRunner:
    """Runs commands, each in a scope of its own where systemd runs.

    ``scopes`` says whether systemd runs here. ``steps`` is False for commands that are no steps, and leave nothing
    behind. ``failures`` gets the arguments and the output of a command that fails.
    """

    def __init__(self, *, scopes: bool | None = None, steps: bool = True, failures: FailureLog) -> None:
        self._failures = failures
        self._scopes = steps and (Path("/run/systemd/system").is_dir() if scopes is None else scopes)
        self._steps = steps
        self._environment = {name: value for name, value in _ENVIRONMENT.items() if steps or name != PREPARING}

    async def run_checked(
        self, command: Argv, within_s: float, *, stdin: bytes = b"", ok_codes: Collection[int] = (), ours: bool = False
    ) -> None:
        """Run a command. Raises StepFailed unless it ends in time, with 0 or one of ``ok_codes``.

        ``stdin`` is its standard input. For ``ours``, see :func:`safe_command_name`.
        """
        ended = await self.run(command, within_s, stdin=stdin, ours=ours)
        if ended.code and ended.code not in ok_codes:
            raise self.failure(command, ended, ours=ours)

    def failure(self, command: Argv, ended: CommandResult, *, ours: bool = False) -> StepFailed:
        """Return the error for a command that has ended badly."""
        error = self._error(command, f"exit code {ended.code}", ended.output[-_KEPT_BYTES:], ours=ours)
        error.output_tail = ended.output_tail
        return error

    def _error(self, command: Argv, problem: str, output: bytes = b"", *, ours: bool) -> StepFailed:
        lines = (line.strip() for line in os.fsdecode(output).splitlines())
        whole = "; ".join(filter(None, (f"{shlex.join(command)}: {problem}", *lines)))
        pointer = self._failures.append(whole)
        return StepFailed(f"{safe_command_name(command, ours=ours)}: {problem}{pointer}")

    async def run(
        self, command: Argv, within_s: float, *, keep: int = _KEPT_BYTES, stdin: bytes = b"", ours: bool = False
    ) -> CommandResult:
        """Run a command, and return its result.

        It raises StepFailed if the command cannot be started or does not end in time. Then nothing of it is left
        running.
        """
        try:
            code, output = await run_async.run(
                await self._wrap_in_scope(command),
                within_s,
                keep=keep,
                with_errors=True,
                reads=stdin,
                env=self._environment,
                umask=_UMASK,
                own_session=True,
                started=_expose_to_oom_killer,
                kill=self._kill,
                end_s=_END_S,
            )
        except TimeoutError:
            raise self._error(command, f"it did not end within {within_s:.3g} s", ours=ours) from None
        except OSError as error:
            raise StepFailed(f"{safe_command_name(command)} cannot be started: {error.strerror}") from None
        return CommandResult(code, output)

    async def start_interactive(self, command: Argv, **variables: str) -> asyncio.subprocess.Process:
        """Start a program that reads lines and answers. Raises OSError."""
        child = await run_async.start(
            *await self._wrap_in_scope(command),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**self._environment, **variables},
            cwd="/",
            own_session=True,
            umask=_UMASK,
        )
        _expose_to_oom_killer(child)
        return child

    async def _wrap_in_scope(self, command: Argv) -> Argv:
        """Wrap a command so that it gets its arguments as they are. Raises OSError.

        systemd-run has ``--expand-environment`` since 254, and its default for a scope differs between versions. Older
        ones expand nothing in a scope, and refuse the option. The description would be the command, which D-Bus takes
        only in UTF-8.
        """
        if not self._scopes:
            return command
        options = [f"--unit={SCOPE}{os.getpid()}-{next(_NUMBERS)}", "--description=A command of enforcerd"]
        if any("$" in word for word in command):
            _, usage = await run_async.run(("systemd-run", "--help"), _HELP_S, keep=_HELP_BYTES, env=self._environment)
            options += [_VERBATIM] if b"--expand-environment" in usage else []
        return (*_IN_A_SCOPE, *options, "--", *command)

    def _kill(self, child: asyncio.subprocess.Process) -> None:
        """Kill the command with all that it has started. Only a step that has ended may leave processes behind."""
        if child.returncode is None:
            with contextlib.suppress(OSError):
                if _OUR_SCOPE.fullmatch(group := os.fsdecode(process.cgroup(child.pid))):
                    Path(f"/sys/fs/cgroup{group}/cgroup.kill").write_text("1")
        if child.returncode is None or not self._steps:
            run_async.kill_group(child)


def _expose_to_oom_killer(child: asyncio.subprocess.Process) -> None:
    """Take away the protection that a child inherits from the daemon."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{child.pid}/oom_score_adj").write_text("0")
