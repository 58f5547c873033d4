# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks that enforcer-revoker works, and kills one that hangs.

Its unit then starts another, as it does for one that has died. Meanwhile nothing more is promised, because the daemon
reads the same heartbeat. One that is only slow is spared, but never for so long that another one would be late for a
cut.
"""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

from enforcer.linux.activity import ActivityMonitor
from enforcer.linux.descriptors import pidfd_open, pidfd_send_signal
from enforcer.node.named_lease_file import read_named
from enforcer.node.run_files import HEARTBEAT_NS, read_deadline, read_heartbeat, read_promises
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_SLOW_NS = 20_000_000_000  # the upper limit. It is short, because nobody replaces the revoker if the keeper fails too.
_REPLACE_NS = 8_000_000_000  # for the keeper's next check, and for a start on a busy node


class RevokerMonitor:
    """Decides at each check whether the revoker may go on without a heartbeat."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._activity: ActivityMonitor | None = None
        self._late_beat_ns = 0
        self._logged_ns: int | None = None

    def should_spare(self) -> bool:
        """Return True if the revoker is on time, or is slow and has time left."""
        beat = read_heartbeat(self._run_dir)
        if beat is None:
            return False
        now_ns = boot_ns()
        if now_ns - beat.beat_ns < 3 * HEARTBEAT_NS:
            return True
        if self._activity is None or beat.beat_ns != self._late_beat_ns:
            self._activity = ActivityMonitor(beat.pid)
            self._late_beat_ns = beat.beat_ns
        # Also before it counts as silent: the next check needs one to compare with.
        works = self._activity.has_progressed()
        if not beat.is_silent(now_ns):
            return True
        if not works or now_ns - beat.beat_ns > _SLOW_NS or self._cut_is_near():
            return False
        if self._logged_ns is None or now_ns - self._logged_ns > 6 * _SLOW_NS:
            log.warning(
                "enforcer-revoker (pid %d) is slow, but working: not restarting it, because no cut is due", beat.pid
            )
        self._logged_ns = now_ns
        return True

    def _cut_is_near(self) -> bool:
        """Return True if a cut may soon be due, or if that is uncertain."""
        try:
            deadline = read_deadline(self._run_dir)
            if deadline is not None and deadline.stop_ns - boot_ns() > _REPLACE_NS:
                return False
            return bool(read_promises(self._run_dir)) or any(lease.promised for lease in read_named(self._run_dir))
        except (OSError, ValueError):
            return True


def kill_if_hung(run_dir: Path, proc: Path = Path("/proc")) -> bool:
    """Send SIGKILL to the revoker if its last heartbeat is too old.

    Returns True if it was sent.
    """
    beat = read_heartbeat(run_dir)
    if beat is None or not beat.is_silent(boot_ns()):
        return False
    try:
        descriptor = pidfd_open(beat.pid)
    except OSError:
        return False  # it is dead
    try:
        if b"enforcer.revoker" not in (proc / str(beat.pid) / "cmdline").read_bytes().replace(b"-", b"."):
            return False  # the number is another process's by now
        log.critical("enforcer-revoker (pid %d) gives no sign of life: killing it", beat.pid)
        pidfd_send_signal(descriptor, signal.SIGKILL)
    except OSError:
        return False
    finally:
        os.close(descriptor)
    return True
