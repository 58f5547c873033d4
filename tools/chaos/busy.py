# SPDX-License-Identifier: GPL-2.0-or-later
"""Busy processes on the host, which take CPU time from the machines of a run."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tools.lab import process

_SPIN = ("sh", "-c", "while :; do :; done")


@contextlib.contextmanager
def busy_processes(count: int) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Keep so many running. They also end if this process is killed.

    They are started as QEMU is, so each weighs as much as a machine. At an ordinary priority it would be a ninth.
    They always wait for a CPU, so they are not watched: no limit would ever be over.
    """
    with contextlib.ExitStack() as stack:
        started = []
        for _ in range(count):
            started.append(process.start(_SPIN, Path(os.devnull), watched=False))
            stack.callback(process.stop, started[-1])
        yield started
