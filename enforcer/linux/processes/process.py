# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the facts of one process or thread from /proc.

A process chooses its own name, and may choose its cgroup's.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from enforcer.linux.files.small_file import content

PROC = "/proc"


class Stat(NamedTuple):
    """Fields 2, 3 and 22 of proc_pid_stat(5)."""

    comm: bytes
    state: str  # one letter
    start_ticks: int  # USER_HZ after the boot


def parse_stat(data: bytes) -> Stat:
    """Parse a ``stat`` file. Raises ValueError.

    The kernel escapes nothing in the name, so the name ends at the last parenthesis.
    """
    front, _, back = data.rpartition(b")")
    _, opened, comm = front.partition(b"(")
    fields = back.split()
    if not opened or len(fields) < 20:
        raise ValueError("the stat file of a process is malformed")
    return Stat(comm, fields[0].decode("ascii"), int(fields[19]))


def stat(pid: int, proc: Path | str = PROC) -> Stat:
    """Read a task's ``stat``. Raises ProcessLookupError if the task is gone; OSError, ValueError."""
    try:
        return parse_stat(_read(pid, "stat", proc))
    except FileNotFoundError as gone:
        raise ProcessLookupError(pid) from gone


def cgroup(pid: int, proc: Path | str = PROC) -> bytes:
    """Read the path of a task's cgroup of version 2; empty if it has none. Raises OSError.

    A cgroup's name holds no newline (cgroup_mkdir in kernel/cgroup/cgroup.c).
    """
    return _value_after(b"0::", _read(pid, "cgroup", proc))


def status_field(status: bytes, name: bytes) -> bytes:
    """Find a value in the content of a ``status`` file; empty if it is not there.

    The kernel escapes a newline in the task's name, but no carriage return (proc_task_name in fs/proc/array.c).
    """
    return _value_after(name + b":", status).strip()


def _value_after(start: bytes, data: bytes) -> bytes:
    return next((line[len(start) :] for line in data.split(b"\n") if line.startswith(start)), b"")


def _read(pid: int, name: str, proc: Path | str) -> bytes:
    return content(f"{proc}/{pid}/{name}")
