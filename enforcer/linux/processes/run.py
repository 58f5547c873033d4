# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs a command with a time limit, without a shell or input.

``run_async.py`` does that on an event loop.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from subprocess import DEVNULL, TimeoutExpired

from enforcer.linux.descriptors import memfd_create
from enforcer.linux.processes import priority


def run(
    command: Sequence[str], within_s: float, *, env: Mapping[str, str] | None = None, pass_fds: Sequence[int] = ()
) -> subprocess.CompletedProcess[bytes]:
    """Run a command in ``/`` and collect its output.

    Raises OSError, or TimeoutExpired once it is killed and gone.
    """
    with priority.normal_priority() as own_session:
        return subprocess.run(
            command,
            stdin=DEVNULL,
            capture_output=True,
            timeout=within_s,
            env=env,
            cwd="/",
            pass_fds=pass_fds,
            start_new_session=own_session,
        )


def run_without_kill(
    command: Sequence[str], within_s: float, *, env: Mapping[str, str], keep: int
) -> tuple[int, bytes]:
    """Run a command that must not be interrupted.

    Returns its exit code and the first ``keep`` bytes of both streams.

    Raises OSError, or TimeoutExpired while the command goes on. It writes to a file, so it gets no SIGPIPE then.
    """
    with open(memfd_create("said"), "w+b") as output, priority.normal_priority():
        child = subprocess.Popen(
            command, stdin=DEVNULL, stdout=output, stderr=output, env=env, cwd="/", start_new_session=True
        )
        try:
            code = child.wait(within_s)
        except TimeoutExpired:
            child.returncode = 0  # Python would warn of a child that is left alone
            raise
        return code, os.pread(output.fileno(), keep, 0)


def systemctl(*arguments: str) -> str:
    """Run systemctl without a time limit, and return its output, whatever its exit code. Raises OSError."""
    return subprocess.run(["systemctl", *arguments], stdout=subprocess.PIPE, text=True).stdout.strip()
