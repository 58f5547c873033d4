# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether Pacemaker runs the calling program, and for which of its resources.

The state says ``StartProgress`` only if Pacemaker records what it is about to do (``record-pending``), and it says so
of whoever asks at that moment. The tree of processes says it of this one: pacemaker-execd runs each agent as its child,
gives it the resource's name in its environment, and the action as its last argument (lib/services/services_linux.c and
services_ocf.c of Pacemaker 2.1.5 and 3.0.0). A program that an agent leaves behind is no longer below it.

What systemd or a daemon of its own does for the cluster cannot be recognised in this way: there the state has to do.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.processes import process

STARTS = frozenset({"start", "promote", "migrate_from"})
STOPS = frozenset({"stop", "demote", "migrate_to"})

_EXECUTORS = frozenset(f"/usr/{place}/pacemaker/pacemaker-execd" for place in ("lib", "lib64", "libexec"))
_MAX_PARENTS = 64
_SESSION = re.compile(rb"/(?:session-[^/\n]+\.scope|user@[0-9]+\.service)(?:/|$)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class PacemakerCaller:
    """The caller's relation to Pacemaker.

    Without a resource, nothing shows that Pacemaker runs it.
    """

    resource: str = ""
    action: str = ""  # "start", "monitor"
    by_hand: bool = False  # it belongs to somebody who has logged in
    pid: int = field(default=0, compare=False)  # of the agent


UNKNOWN_CALLER = PacemakerCaller()  # of whom nothing is known


def identify_caller(tid: int, *, proc: Path = Path("/proc")) -> PacemakerCaller:
    """Identify a task that waits for its verdict, by /proc. What cannot be read shows nothing."""
    try:
        pid, parent = tid, _parent(proc / str(tid))
        for _ in range(_MAX_PARENTS):
            if parent <= 1:
                break
            if _is_executor(proc / str(parent), proc):
                return _agent(proc / str(pid))
            pid, parent = parent, _parent(proc / str(parent))
        return PacemakerCaller(by_hand=_SESSION.search((proc / str(tid) / "cgroup").read_bytes()) is not None)
    except (OSError, ValueError, IndexError):
        return UNKNOWN_CALLER


def _parent(task: Path) -> int:
    return int(_field(task, b"PPid"))


def _field(task: Path, name: bytes) -> bytes:
    """Return the first word of a line in ``status``."""
    return process.status_field((task / "status").read_bytes(), name).split()[0]


def _is_executor(task: Path, proc: Path) -> bool:
    """Return True for this node's own pacemaker-execd.

    A container may have a Pacemaker too, and its resources the same names.
    """
    if str((task / "exe").readlink()).removesuffix(" (deleted)") not in _EXECUTORS or _field(task, b"Uid") != b"0":
        return False
    return os.path.samestat(cached_stat(task / "root"), cached_stat(proc / "self/root"))


def _agent(task: Path) -> PacemakerCaller:
    words = (task / "cmdline").read_bytes().rstrip(b"\0").split(b"\0")
    pairs = (pair.partition(b"=") for pair in (task / "environ").read_bytes().split(b"\0"))
    name = next((value for key, _, value in pairs if key == b"OCF_RESOURCE_INSTANCE"), b"")
    resource = re.sub(r":[0-9]+$", "", os.fsdecode(name))  # an instance of a clone whose instances differ
    return PacemakerCaller(resource, os.fsdecode(words[-1]), pid=int(task.name)) if resource else UNKNOWN_CALLER
