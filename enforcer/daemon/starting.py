# SPDX-License-Identifier: GPL-2.0-or-later
"""Report the progress of a slow start to systemd and the keeper, so that neither ends it.

Progress is work that the kernel has counted for this process: processor time, or bytes read from disks. A start that
waits for something does none, and runs into its time limit. One that spins or polls runs into the limits here.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.daemon.base.notify import notify
from enforcer.node.run_files import STARTING, write_starting
from enforcer.util.clock import boot_ns

POLL_S = 0.5
EXTEND_S = 60  # as TimeoutStartSec= of the unit
STEP_CPU_S = 0.2  # far more than the loops of an idle daemon take in EXTEND_S
STEP_BYTES = 64 << 10
MAX_CPU_S, MAX_S = 300, 900


@dataclass(frozen=True, slots=True)
class ProcessWork:
    """The work of this process so far, and the time at which it was counted."""

    cpu_s: float
    read_bytes: int
    at_ns: int


def work_of_other_threads() -> ProcessWork:
    """Count the work of all threads but this one (proc(5), /proc/PID/io)."""
    read_bytes = 0
    with contextlib.suppress(OSError, ValueError):  # a kernel may not count them
        words = Path("/proc/self/io").read_text().split()
        read_bytes = int(words[words.index("read_bytes:") + 1])
    return ProcessWork(time.process_time() - time.thread_time(), read_bytes, boot_ns())


class StartProgress:
    """Reports the progress of one start, until :meth:`stop`."""

    def __init__(self, count: Callable[[], ProcessWork] = work_of_other_threads) -> None:
        self._count, self._began_ns = count, count().at_ns
        self._last = ProcessWork(-STEP_CPU_S, 0, self._began_ns)  # to have come so far is progress
        self._run_dir: Path | None = None
        self._over, self._lock = threading.Event(), threading.Lock()

    def report_progress(self) -> None:
        """Report the progress since the last report, if there is any."""
        now, last = self._count(), self._last
        moved = now.cpu_s - last.cpu_s >= STEP_CPU_S or now.read_bytes - last.read_bytes >= STEP_BYTES
        if moved and now.cpu_s < MAX_CPU_S and now.at_ns - self._began_ns < MAX_S * 1e9:
            self._last = now
            notify(f"EXTEND_TIMEOUT_USEC={EXTEND_S * 1_000_000}")
            self._write()

    def notify_keeper(self, run_dir: Path) -> None:
        """Notify the keeper too, from now on. Only the daemon that holds the lock may."""
        self._run_dir = run_dir
        self._write()

    def stop(self) -> None:
        """Stop reporting, because the daemon is ready or has failed."""
        with self._lock, contextlib.suppress(OSError):
            self._over.set()
            run_dir, self._run_dir = self._run_dir, None
            if run_dir is not None:
                (run_dir / STARTING).unlink()

    def watch(self) -> None:
        """Report the progress periodically, until stopped."""
        while not self._over.is_set():
            self.report_progress()
            self._over.wait(POLL_S)

    def _write(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # then the keeper does not extend its timeout
            if self._run_dir is not None:
                write_starting(self._run_dir, self._last.at_ns)


@contextlib.contextmanager
def watch_start() -> Iterator[StartProgress]:
    """Watch a start from a thread, because imports and the kernel's verifier keep the main one for long."""
    starting = StartProgress()
    thread = threading.Thread(target=starting.watch, name="starting", daemon=True)
    thread.start()
    try:
        yield starting
    finally:
        starting.stop()
        thread.join()
