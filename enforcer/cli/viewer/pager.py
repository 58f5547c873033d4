# SPDX-License-Identifier: GPL-2.0-or-later
"""Show long output in a pager if it goes to a terminal, as journalctl(1) does."""

from __future__ import annotations

import contextlib
import io
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator

from enforcer.frontend.output import Output


class _PagerStream(io.TextIOWrapper):
    def isatty(self) -> bool:
        """Return True: the text ends up on the terminal, so it gets colours and the terminal's width."""
        return True


@contextlib.contextmanager
def paged(output: Output, *, wanted: bool) -> Iterator[Output]:
    """Yield an output that goes to a pager, or ``output`` itself without a terminal or a pager.

    Quitting the pager early is no error.
    """
    pager = _start() if wanted and sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb" else None
    if pager is None or pager.stdin is None:
        yield output
        return
    try:
        with contextlib.suppress(BrokenPipeError), _PagerStream(pager.stdin, sys.stdout.encoding, "replace") as stream:
            yield Output(stream)
    finally:
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal is the pager's until it ends
        pager.wait()
        signal.signal(signal.SIGINT, before)


def _start() -> subprocess.Popen[bytes] | None:
    command = os.environ.get("ENFORCER_PAGER", os.environ.get("PAGER", "less"))
    environment = {**os.environ, "LESS": "FRSXMK"}
    if command and "SUDO_UID" in os.environ:  # who may only read the log must not get a shell from the pager
        command, environment["LESSSECURE"] = "less", "1"
    try:
        return (
            subprocess.Popen(shlex.split(command), stdin=subprocess.PIPE, env=environment) if command.strip() else None
        )
    except (OSError, ValueError):
        return None
