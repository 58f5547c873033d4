# SPDX-License-Identifier: GPL-2.0-or-later
"""Real control groups, where this machine lets a test make them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab_waiting import wait_for

from enforcer.node import cgroups
from enforcer.util.errors import EnforcerError

#: Ignores SIGTERM, and has a grandchild that does so too, and that has left its session.
STUBBORN = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if not os.fork():
    os.setsid()
    if os.fork(): os._exit(0)
open(sys.argv[1], "a").write(f"{os.getpid()}\\n")
time.sleep(600)
"""


def make_group() -> Path:
    """A group below that of this process; skips the test where there can be none."""
    try:
        group = cgroups.create_group(os.getpid())
    except EnforcerError as error:
        pytest.skip(str(error))
    if not (group / "cgroup.kill").exists():
        group.rmdir()
        pytest.skip("this kernel has no cgroup.kill")
    return group


def start_stubborn(group: Path, pids: Path) -> subprocess.Popen[bytes]:
    """Two processes in the group that only SIGKILL ends."""
    before = len(pids.read_text().splitlines()) if pids.exists() else 0
    command = [sys.executable, "-I", "-S", "-c", STUBBORN, str(pids)]
    child = subprocess.Popen(command, preexec_fn=lambda: cgroups.enter(group))
    wait_for(lambda: pids.exists() and pids.read_text().count("\n") == before + 2)
    return child


def alive(pids: Path) -> list[str]:
    """Which of them run; a zombie does not."""
    return [pid for pid in pids.read_text().split() if _state(pid) not in ("", "Z", "X")]


def _state(pid: str) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][:1]
    except (FileNotFoundError, ProcessLookupError):
        return ""
