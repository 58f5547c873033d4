# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks that enforcerd makes progress, and restarts it if it hangs.

The probe attribute is read through the daemon's own upcall mount, so the very loop that answers asks must answer it. If
it does not, callers sleep in the kernel. So the connection is aborted, which gives each of them the fail-mode answer,
and the daemon is killed and started again.

A daemon that is only slow is spared, because another start would be slower. Its callers sleep on meanwhile: the kernel
has no time limit for them, and an abort would end the daemon too. So slowness has an upper limit.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from queue import Empty, SimpleQueue

from enforcer.kernel import upcall_mount
from enforcer.kernel.abi import PROBE, UPCALL
from enforcer.linux.activity import MAX_SLOW_S, ActivityMonitor
from enforcer.linux.descriptors import pidfd_open, pidfd_send_signal
from enforcer.linux.files.small_file import content
from enforcer.linux.processes import priority
from enforcer.node import lingering
from enforcer.node.run_files import read_starting
from enforcer.util.clock import boot_ns
from enforcer.util.redact import only_program

log = logging.getLogger(__name__)
STARTING_NS = 20_000_000_000  # how long a start may go without progress while it leaves callers waiting
_CHECKS = 5  # in one time-out. They are counted, so a pause of the keeper itself costs the daemon nothing.


class _ProbeWait:
    """The wait for one answer of one daemon."""

    def __init__(self, pid: int) -> None:
        self.activity = ActivityMonitor(pid)
        self.since_s = time.monotonic()
        self.idle_checks = 0  # in a row


class DaemonMonitor:
    """Probes in a thread of its own, because a probe of a hung daemon hangs too."""

    def __init__(self, run_dir: Path, restart: Sequence[str], timeout_s: float) -> None:
        self._run_dir, self._restart, self._timeout_s = run_dir, list(restart), timeout_s
        self._max_wait_s = max(MAX_SLOW_S, 4 * timeout_s)
        self._anchor = run_dir / UPCALL / "anchor"
        self._probes = SimpleQueue[int]()
        self._answers = SimpleQueue[bool]()
        self._probe_thread: threading.Thread | None = None
        self._is_probing = False
        self._wait: _ProbeWait | None = None
        self._slow_at_s = float("-inf")
        self.restarts = 0
        self._served_by = 0  # pid of the daemon that has answered before

    def check(self) -> bool:
        """Probe once. Returns False if the daemon has to be replaced. Blocks up to the time-out."""
        pid = self.daemon_pid()
        if self._wait is None or self._wait.activity.pid != pid:
            self._wait = _ProbeWait(pid)
        wait = self._wait
        if self._wait_for_answer(wait):
            self._wait = None
            return True
        progress_ns = read_starting(self._run_dir, pid)
        if progress_ns is not None and boot_ns() - progress_ns < STARTING_NS:
            self._wait = None
            return True  # another start would take as long
        if wait.idle_checks < _CHECKS and time.monotonic() - wait.since_s < self._max_wait_s:
            self._log_slow(pid)
            return True
        self._wait = None
        # It was stopped, or another one has begun. The service manager does not see the end of one that lingers.
        return pid != self.daemon_pid() or not (self._is_daemon_running() or lingering.killed_threads(pid))

    def _wait_for_answer(self, wait: _ProbeWait) -> bool:
        """Wait for an answer, and note meanwhile whether the daemon works on it."""
        if self._probe_thread is None:
            self._probe_thread = threading.Thread(target=self._serve, name="probe", daemon=True)
            self._probe_thread.start()
        if self._is_probing and not self._answers.empty():  # it came between two checks, perhaps for another daemon
            self._is_probing = False
            if self._answers.get():
                return True
        if not self._is_probing:
            self._is_probing = True
            self._probes.put(wait.activity.pid)
        for _ in range(_CHECKS):
            with contextlib.suppress(Empty):
                answered = self._answers.get(timeout=self._timeout_s / _CHECKS)
                self._is_probing = False
                if answered:
                    return True
                time.sleep(self._timeout_s / _CHECKS)
            # No work brings a lost connection back. And if the lock file names this process, its checks are no work.
            works = self._is_probing and wait.activity.pid != os.getpid() and wait.activity.has_progressed()
            wait.idle_checks = 0 if works else wait.idle_checks + 1
            if wait.idle_checks >= _CHECKS:
                break
        return False

    def _log_slow(self, pid: int) -> None:
        """Log once for each spell of slowness, however many probes it delays."""
        if time.monotonic() - self._slow_at_s > 2 * self._max_wait_s:
            log.warning(
                "enforcerd (pid %d) is slow, but working: it gets up to %g s for an answer", pid, self._max_wait_s
            )
        self._slow_at_s = time.monotonic()

    def _serve(self) -> None:
        while True:
            self._answers.put(self._probe(self._probes.get()))

    def _probe(self, pid: int) -> bool:
        """Send one probe, and return False if it counts as unanswered.

        An error is no answer once this daemon has given one: its connection is gone, and it serves nobody.
        """
        try:
            os.getxattr(self._anchor, PROBE)
        except OSError:
            return not (pid and pid == self._served_by and self._is_daemon_running())
        self._served_by = pid
        return True

    def _is_daemon_running(self) -> bool:
        """True if somebody holds the daemon's lock (flock(2))."""
        try:
            descriptor = os.open(self._run_dir / "enforcerd.lock", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return False
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        else:
            return False
        finally:
            os.close(descriptor)

    def daemon_pid(self) -> int:
        """The pid in enforcerd's lock file, 0 if there is none."""
        try:
            return int(content(f"{self._run_dir}/enforcerd.lock").strip() or 0)
        except (OSError, ValueError):
            return 0

    def restart_daemon(self) -> None:
        """Abort the upcall connection, end the daemon, start it again."""
        pid = self.daemon_pid()
        log.critical("enforcerd (pid %d) makes no progress: its upcall connection is aborted and it is restarted", pid)
        upcall_mount.abort(self._run_dir)
        if pid:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                descriptor = pidfd_open(pid)
                try:
                    if (
                        b"enforcerd" in Path(f"/proc/{pid}/cmdline").read_bytes()
                        or b"enforcer.daemon" in Path(f"/proc/{pid}/cmdline").read_bytes()
                    ):
                        pidfd_send_signal(descriptor, signal.SIGKILL)
                except FileNotFoundError:
                    pass
                finally:
                    os.close(descriptor)
        time.sleep(0.2)
        self.restarts += 1
        if self._restart:
            try:
                with priority.normal_priority():
                    subprocess.Popen(self._restart, stdin=subprocess.DEVNULL, start_new_session=True)
            except OSError as error:
                log.error("enforcerd cannot be restarted: %s: %s", only_program(self._restart[0]), error.strerror)
