# SPDX-License-Identifier: GPL-2.0-or-later
"""Gives a daemon a larger share of the CPU, and keeps that from the programs that it starts.

A nice value counts only within the scheduler's group (sched(7)). That is the control group where the cpu controller is
on, and otherwise the session, if the kernel makes autogroups. So the value goes to all three. It is a share and no
real-time policy, so a daemon that loops leaves the node usable.

Nothing here switches the cpu controller on, as ``CPUWeight=`` in a unit would. On a kernel with RT_GROUP_SCHED, that
keeps corosync and sbd from their real-time policy.

SCHED_RESET_ON_FORK cannot serve for the children: it resets new threads too, and ``RestrictRealtime=`` forbids it.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from pathlib import Path

from enforcer.linux.processes import process

log = logging.getLogger(__name__)
# As in the units. Keeper and revoker must get CPU time beside a daemon that loops.
NICE = {"enforcerd": -10, "enforcer-keeper": -15, "enforcer-revoker": -15}
_DEFAULT_WEIGHT = "100"  # Documentation/admin-guide/cgroup-v2.rst
_raised_to = 0  # the nice value of this process, if raise_priority() has found or made it negative


def raise_priority(program: str) -> None:
    """Raise the priority of this process.

    A nice value that it was started with stays. A failure is only logged.
    """
    global _raised_to
    nice = os.getpriority(os.PRIO_PROCESS, 0) or NICE[program]
    try:
        for thread in Path("/proc/self/task").iterdir():  # each has a value of its own
            with contextlib.suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread.name), nice)
        _raised_to = min(nice, 0)
        if os.getsid(0) == os.getpid():  # the session of a shell is not ours to change
            with contextlib.suppress(FileNotFoundError), Path("/proc/self/autogroup").open("r+") as group:
                group.write(str(nice))
    except OSError as error:
        log.warning("cannot raise the priority: %s; it needs CAP_SYS_NICE", error.strerror)
    set_unit_weights()


def set_unit_weights(root: Path = Path("/")) -> None:
    """Give our units their weight, if something else has switched the cpu controller on for them.

    systemd writes the default whenever it sets a control group up, so the keeper repeats this. Any other weight is an
    administrator's, and stays.
    """
    with contextlib.suppress(OSError):
        own = Path(os.fsdecode(process.cgroup(os.getpid(), root / "proc")).lstrip("/"))
        for program, nice in NICE.items() if own.stem in NICE else ():
            group = root / "sys/fs/cgroup" / own.with_stem(program)
            with contextlib.suppress(OSError):
                if (group / "cpu.weight").read_text().strip() == _DEFAULT_WEIGHT:
                    (group / "cpu.weight.nice").write_text(str(nice))


@contextlib.contextmanager
def normal_priority() -> Iterator[bool]:
    """Let this thread start children with normal priority.

    Yields whether they need a session of their own.
    """
    _set_thread_nice(0)
    try:
        yield bool(_raised_to)
    finally:
        restore_priority()


def restore_priority() -> None:
    """Give this thread the priority of its process again."""
    _set_thread_nice(_raised_to)


def _set_thread_nice(nice: int) -> None:
    if _raised_to:
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, nice)
