# SPDX-License-Identifier: GPL-2.0-or-later
"""Is enforcer-revoker at work? One that hangs is ended, so that its unit starts another; one that is dead, its unit
starts by itself. Meanwhile nothing more is promised, because the daemon reads the same sign of life.

One that is only slow is spared, but never for so long that another one would be late for a cut.
"""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

from enforcer.linux.activity import Activity
from enforcer.linux.descriptors import pidfd_open, pidfd_send_signal
from enforcer.node.files import BEAT_NS, read_beat, read_deadline, read_promises
from enforcer.node.named import read_named
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_SLOW_NS = 20_000_000_000  # the upper limit. It is short, because nobody replaces the revoker if the keeper fails too.
_REPLACE_NS = 8_000_000_000  # for the keeper's next look, and for a start on a busy node


class Patience:
    """Decides from look to look whether the revoker may go on without a sign of life."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._activity: Activity | None = None
        self._late_beat_ns = 0
        self._told_ns: int | None = None

    def spares(self) -> bool:
        """Say whether it is on time, or is slow and has time left."""
        beat = read_beat(self._run_dir)
        if beat is None:
            return False
        now_ns = boot_ns()
        if now_ns - beat.beat_ns < 3 * BEAT_NS:
            return True
        if self._activity is None or beat.beat_ns != self._late_beat_ns:
            self._activity = Activity(beat.pid)
            self._late_beat_ns = beat.beat_ns
        works = self._activity.works()  # also before it counts as silent: the next look needs one to compare with
        if not beat.silent(now_ns):
            return True
        if not works or now_ns - beat.beat_ns > _SLOW_NS or self._cut_is_near():
            return False
        if self._told_ns is None or now_ns - self._told_ns > 6 * _SLOW_NS:
            log.warning(
                "enforcer-revoker (pid %d) is slow, but working: not restarting it, because no cut is due", beat.pid
            )
        self._told_ns = now_ns
        return True

    def _cut_is_near(self) -> bool:
        """A doubt counts as near."""
        try:
            deadline = read_deadline(self._run_dir)
            if deadline is not None and deadline.stop_ns - boot_ns() > _REPLACE_NS:
                return False
            return bool(read_promises(self._run_dir)) or any(lease.promised for lease in read_named(self._run_dir))
        except (OSError, ValueError):
            return True


def end_if_hung(run_dir: Path, proc: Path = Path("/proc")) -> bool:
    """SIGKILL to the revoker that gave the last sign of life, if that is too old; True if it was sent."""
    beat = read_beat(run_dir)
    if beat is None or not beat.silent(boot_ns()):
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
