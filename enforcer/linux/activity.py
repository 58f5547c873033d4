# SPDX-License-Identifier: GPL-2.0-or-later
"""Distinguishes a slow process from a stuck one, by the kernel's counters for its threads.

The main thread decides, because it is the one that owes the answer. It is slow if it computes, waits for a CPU or waits
for pages. It is slow as well if it waits for Python's global lock while another thread does one of these. It is stuck
if it is stopped, frozen or asleep, whatever the other threads do.

An endless loop looks like work. So every caller has an upper limit.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable
from typing import NamedTuple

from enforcer.linux.files.small_file import content
from enforcer.linux.processes.process import PROC, status_field

MAX_SLOW_S = 60.0  # the usual upper limit: systemd gives a mount 90 s
_GIL_NS = 5_000_000  # a thread that waits for the global lock wakes this often (sys.getswitchinterval)
_WAKE_CPU_NS = 1_000_000  # more than a mere wake-up takes, even on an emulated CPU
_WAKE_QUEUED_NS = 50_000_000  # a thread that waits this long for a CPU after each sleep is starved
# Kernel functions that wait for a page, for free memory, or for space in a disk's queue. State D alone says too little:
# a frozen thread has it, and so has one that waits for a lock of a caller who waits for us.
_PAGING = re.compile(rb"folio|page|swap|reclaim|shrink|mem_cgroup|rq_qos_wait|blk_mq_get_tag")


class ThreadStats(NamedTuple):
    """The state of a thread, and its counters since it began."""

    runnable: bool = False
    paging: bool = False
    cpu_ns: int = 0
    queued_ns: int = 0  # runnable, but without a CPU
    sleeps: int = 0
    major_faults: int = 0
    transfers: int = 0  # system calls that read or write


def read_threads(pid: int, proc: str = PROC) -> dict[int, ThreadStats]:
    """Read all threads of a process, by their ids. A process that is gone has none."""
    found = {}
    with contextlib.suppress(OSError):
        for name in os.listdir(f"{proc}/{pid}/task"):  # noqa: PTH208, only the names are needed
            with contextlib.suppress(OSError, ValueError, IndexError):  # it has just ended
                found[int(name)] = _read_thread(f"{proc}/{pid}/task/{name}")
    return found


def _read_thread(task: str) -> ThreadStats:
    """Read proc_pid_stat(5), proc_pid_io(5) and schedstat (Documentation/scheduler/sched-stats.rst)."""
    stat = content(f"{task}/stat").rpartition(b")")[2].split()
    times = _read_optional(f"{task}/schedstat").split()
    io = _read_optional(f"{task}/io")
    return ThreadStats(
        runnable=stat[0] == b"R",
        paging=stat[0] == b"D" and bool(_PAGING.search(_read_optional(f"{task}/wchan"))),
        cpu_ns=int(times[0]) if times else (int(stat[11]) + int(stat[12])) * 10**9 // os.sysconf("SC_CLK_TCK"),
        queued_ns=int(times[1]) if times else 0,
        sleeps=int(status_field(content(f"{task}/status"), b"voluntary_ctxt_switches")),
        major_faults=int(stat[9]),
        transfers=sum(int(status_field(io, name) or 0) for name in (b"syscr", b"syscw")),
    )


def _read_optional(path: str) -> bytes:
    """Read a file that a kernel may be built without."""
    try:
        return content(path)
    except OSError:
        return b""


class ActivityMonitor:
    """Samples the activity of one process."""

    def __init__(
        self,
        pid: int,
        read: Callable[[int], dict[int, ThreadStats]] = read_threads,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.pid = pid
        self._read = read
        self._clock_ns = clock_ns
        self._threads: dict[int, ThreadStats] = {}
        self._sampled_ns = 0

    def has_progressed(self) -> bool:
        """Return True if the process has worked since the last sample.

        The first sample shows only the current state.
        """
        before = self._threads
        began_ns = self._sampled_ns
        self._threads = self._read(self.pid)
        self._sampled_ns = self._clock_ns()
        if self.pid not in self._threads:
            return False
        delta = {tid: _delta(before.get(tid, now), now) for tid, now in self._threads.items()}
        main = delta[self.pid]
        if _is_busy(main) or main.transfers:
            return True
        elapsed_ns = self._sampled_ns - began_ns
        if not before or main.sleeps * _GIL_NS + main.queued_ns + main.cpu_ns < elapsed_ns / 4:
            return False  # it does not wake as one that waits for the global lock
        # Threads that pass the lock around in short turns are busy only together.
        return any(map(_is_busy, delta.values())) or sum(each.cpu_ns for each in delta.values()) > elapsed_ns / 2


def _delta(before: ThreadStats, now: ThreadStats) -> ThreadStats:
    """Return the current state, with the increase of each counter."""
    grown = (new - old for old, new in zip(before[2:], now[2:], strict=True))
    return ThreadStats(now.runnable, now.paging, *grown)


def _is_busy(delta: ThreadStats) -> bool:
    """Return True if a thread has done more than wake up and sleep again."""
    return (
        delta.paging
        or delta.major_faults > 0
        or (delta.runnable and not delta.sleeps)
        or delta.cpu_ns > max(delta.sleeps, 1) * _WAKE_CPU_NS
        or delta.queued_ns > max(delta.sleeps, 1) * _WAKE_QUEUED_NS
    )
