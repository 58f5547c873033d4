# SPDX-License-Identifier: GPL-2.0-or-later
"""Write one audit record for each verdict, and one line to a refused caller's terminal.

The log has its own thread, the build id another, the terminal a third. Only the last may delay a refused caller, and
only for a moment, because the caller could not be notified any more once it has gone on.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from enforcer.audit import caller_terminal
from enforcer.audit import record as audit_record
from enforcer.audit.buildid import BuildIdReader, PendingBuildId
from enforcer.audit.journal import Journal
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.writer import AuditLog
from enforcer.daemon.control.command_users import login_for
from enforcer.daemon.reporting.command_notes import wait_for_command
from enforcer.daemon.reporting.earlier_runs import EventNumbers
from enforcer.daemon.reporting.tally import VerdictTally
from enforcer.daemon.requests.stages import self_test
from enforcer.kernel.selftest import RECORD_KIND
from enforcer.linux.processes.accounts import group_id
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import Holder
from enforcer.settings import Settings

log = logging.getLogger(__name__)
MAX_NOTIFICATIONS = 16
UMOUNT_EVENT_S = 5.0  # within which the kernel reports an umount that was asked about
VerdictListener = Callable[[Intent, Verdict], None]


class AuditRecorder:
    """Owns the audit log of this node."""

    def __init__(
        self,
        path: Path,
        origin: audit_record.Origin,
        group: int | None,
        *,
        on_verdict: VerdictListener,
        journal: Journal | None = None,
    ) -> None:
        """Open the audit log. ``on_verdict`` is called with every verdict."""
        self._origin = origin
        self.log = AuditLog(path, origin, group=group, journal=journal or Journal())
        self.tally = VerdictTally()
        self._builds = BuildIdReader()
        self._notifier = ThreadPoolExecutor(max_workers=2, thread_name_prefix="tell")
        self._notifications: list[Future[bool]] = []
        self._umounts: dict[int, float] = {}  # thread that was asked about -> when its record was written
        self.on_verdict = on_verdict

    def prefetch_caller(self, tid: int) -> PendingBuildId:
        """Begin to read the build id of a caller that waits."""
        return self._builds.request(tid)

    def prefetch_program(self, path: bytes, inode: int, size: int) -> PendingBuildId:
        """Begin to read the build id of a caller that may be gone."""
        return self._builds.request_file(path, inode, size)

    def record_verdict(
        self, intent: Intent, verdict: Verdict, began: int | None = None, extra: object = None
    ) -> Future[bool] | None:
        """Write the record of a verdict, and notify the caller if it was refused.

        The caller began ``began`` ticks after boot. An umount that was asked about has its record before the kernel
        reports it, too. The future is done when the caller has been notified.
        """
        if verdict.self_test:
            self.record_self_test(intent.dev, intent.caller.pid)
            return None
        self.on_verdict(intent, verdict)
        if intent.kind is UseKind.UMOUNT and self._is_umount_recorded(intent.caller.tid, asked=began is not None):
            return None
        self.tally.count(verdict)
        entry = audit_record.build(self._origin, intent, verdict)
        notification = None
        if verdict.effect is Effect.REFUSE and began and not verdict.shown_to_caller:
            notification = self._notify(
                intent.caller.tid, began, caller_terminal.format_refusal(AuditRecord.from_json(entry))
            )
        self.log.submit(entry, extra if isinstance(extra, PendingBuildId) else None)
        return notification

    def _is_umount_recorded(self, tid: int, *, asked: bool) -> bool:
        now_s = time.monotonic()
        self._umounts = {each: at_s for each, at_s in self._umounts.items() if now_s - at_s < UMOUNT_EVENT_S}
        if asked:
            self._umounts[tid] = now_s
            return False
        return self._umounts.pop(tid, None) is not None

    def notify_caller(self, tid: int, began: int, text: str) -> Future[bool] | None:
        """Write a line to the terminal of a caller that began ``began`` ticks after boot, if it has one.

        The future is done when that is over.
        """
        return self._notify(tid, began, text)

    def _notify(self, tid: int, began: int, line: str) -> Future[bool] | None:
        """Queue a line for a terminal, unless too many are pending.

        No caller is delayed for a line that cannot be written because the threads hang at other terminals.
        """
        self._notifications = [notification for notification in self._notifications if not notification.done()]
        if len(self._notifications) >= MAX_NOTIFICATIONS:
            return None
        notification = self._notifier.submit(caller_terminal.notify_caller, tid, began, line)
        self._notifications.append(notification)
        return notification

    def notice(self, kind: str, reason: str, facts: Mapping[str, object] | None = None) -> None:
        """Write a record that is no intent: a start, a stop, an adoption, an alarm."""
        self.log.submit(audit_record.notice(self._origin, kind, reason, {**(facts or {}), **login_for(kind)}))

    def record_self_test(self, dev: DevNum | None, pid: int) -> None:
        """Record a refusal that ``enforcer selftest`` has asked for."""
        self.notice(RECORD_KIND, self_test.REASON, {"scratch": str(dev), "pid": pid})

    def close(self) -> None:
        """Write what is queued, and close the log."""
        self._notifier.shutdown(wait=False, cancel_futures=True)
        self._builds.close()
        if not self.log.close():
            log.error("cannot finish writing the audit log")


@contextlib.contextmanager
def open_recorder(
    settings: Settings, me: Holder, *, pinned: bool, on_verdict: VerdictListener, journal: Journal | None = None
) -> Iterator[AuditRecorder]:
    """Open the audit log of this node.

    Its last record says that the daemon has stopped, and whether the gate stays.
    """
    path, origin = Path(settings.paths.log_dir) / "audit.jsonl", audit_record.Origin(me.node, me.boot_id)
    wait_for_command(Path(settings.paths.run_dir))
    numbers = EventNumbers(Path(settings.paths.run_dir), path.parent, me.boot_id)

    def listener(intent: Intent, verdict: Verdict) -> None:
        numbers.use(intent.id)
        on_verdict(intent, verdict)

    recorder = AuditRecorder(path, origin, group_id(settings.daemon.group), on_verdict=listener, journal=journal)
    try:
        yield recorder
    finally:
        recorder.notice("stop", "enforcerd stopped", {"gate stays": pinned, "pinned": pinned})
        recorder.close()
