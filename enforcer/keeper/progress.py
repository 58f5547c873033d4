# SPDX-License-Identifier: GPL-2.0-or-later
"""Is enforcerd making progress? Read the probe attribute through its own upcall mount: the very loop that answers
asks must answer it. If it does not, callers sleep in the kernel; so the connection is aborted, which gives each of
them the fail-mode answer, and the daemon is ended and started again.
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

from enforcer.kernel import upcall_mount
from enforcer.kernel.abi import PROBE, UPCALL
from enforcer.linux.descriptors import pidfd_open, pidfd_send_signal
from enforcer.lost import lingering
from enforcer.lost.files import read_starting
from enforcer.model.clock import boot_ns
from enforcer.model.left_out import only_program

log = logging.getLogger(__name__)
STARTING_NS = 20_000_000_000  # how long a start may go without progress while it leaves callers waiting


class Progress:
    """Probes in a thread of its own, because a probe of a hung daemon hangs too."""

    def __init__(self, run_dir: Path, restart: Sequence[str], timeout_s: float) -> None:
        self._run_dir, self._restart, self._timeout_s = run_dir, list(restart), timeout_s
        self._answered = threading.Event()
        self._asking: threading.Thread | None = None
        self.restarts = 0
        self._served_by = 0  # pid of the daemon that has answered before

    def check(self) -> bool:
        """One probe; True if it was answered in time or there is no daemon to ask. Blocks up to the time-out."""
        pid = self.daemon_pid()
        if self._asking is None or not self._asking.is_alive():
            self._answered.clear()
            self._asking = threading.Thread(target=self._ask, name="probe", daemon=True)
            self._asking.start()
        if self._answered.wait(self._timeout_s):
            return True
        progress_ns = read_starting(self._run_dir, pid)
        if progress_ns is not None and boot_ns() - progress_ns < STARTING_NS:
            return True  # another start would take as long
        # It was stopped, or another one has begun. The service manager does not see the end of one that lingers.
        return pid != self.daemon_pid() or not (self._running() or lingering.threads(pid))

    def _ask(self) -> None:
        """An error is no answer once this daemon has given one: its connection is gone, and it serves nobody."""
        pid = self.daemon_pid()
        try:
            os.getxattr(self._run_dir / UPCALL / "anchor", PROBE)
            self._served_by = pid
        except OSError:
            if pid and pid == self._served_by and self._running():
                return
        self._answered.set()

    def _running(self) -> bool:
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
            return int((self._run_dir / "enforcerd.lock").read_text().strip() or 0)
        except (OSError, ValueError):
            return 0

    def rescue(self) -> None:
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
                subprocess.Popen(self._restart, stdin=subprocess.DEVNULL, start_new_session=True)
            except OSError as error:
                log.error("enforcerd cannot be restarted: %s: %s", only_program(self._restart[0]), error.strerror)
