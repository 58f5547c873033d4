# SPDX-License-Identifier: GPL-2.0-or-later
"""From a verdict to its one record, and to the one line on the refused caller's terminal.

The log has its own thread, the build id another, the terminal a third: only the last may keep a refused caller, and
only for a moment, because it could not be told any more once it has gone on.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from enforcer.audit import record as audit_record
from enforcer.audit import tell
from enforcer.audit.buildid import BuildIds, Pending
from enforcer.audit.journal import Journal
from enforcer.audit.read.view import Record
from enforcer.audit.writer import AuditLog
from enforcer.daemon.control.command_users import login_for
from enforcer.daemon.reporting.command_notes import wait_for_command
from enforcer.daemon.reporting.earlier_runs import EventNumbers
from enforcer.daemon.reporting.tally import Tally
from enforcer.daemon.requests.stages import self_test
from enforcer.kernel.selftest import RECORD
from enforcer.linux.processes.accounts import group_id
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import Holder
from enforcer.settings import Settings

log = logging.getLogger(__name__)
MOST_TELLING = 16
TOLD_AGAIN_S = 5.0  # within which the kernel tells of an umount that was asked about
Judged = Callable[[Intent, Verdict], None]


class Recorder:
    """Owns the audit log of this node."""

    def __init__(
        self,
        path: Path,
        origin: audit_record.Origin,
        group: int | None,
        *,
        judged: Judged,
        journal: Journal | None = None,
    ) -> None:
        """``judged`` hears of every verdict."""
        self._origin = origin
        self.log = AuditLog(path, origin, group=group, journal=journal or Journal())
        self.tally = Tally()
        self._builds = BuildIds()
        self._teller = ThreadPoolExecutor(max_workers=2, thread_name_prefix="tell")
        self._telling: list[Future[bool]] = []
        self._umounts: dict[int, float] = {}  # thread that was asked about -> when its record was written
        self.judged = judged

    def noticed(self, tid: int) -> Pending:
        """Begin to read the build id of a caller that waits."""
        return self._builds.request(tid)

    def noticed_program(self, path: bytes, inode: int, size: int) -> Pending:
        """Begin to read the build id of a caller that may be gone."""
        return self._builds.request_file(path, inode, size)

    def verdict(
        self, intent: Intent, verdict: Verdict, began: int | None = None, extra: object = None
    ) -> Future[bool] | None:
        """Write the record; tell the caller, which began ``began`` ticks after boot, if it was refused.

        An umount that was asked about has its record before the kernel tells of it, too.

        The future is done when the caller has been told.
        """
        if verdict.self_test:
            self.self_test(intent.dev, intent.caller.pid)
            return None
        self.judged(intent, verdict)
        if intent.kind is UseKind.UMOUNT and self._has_its_record(intent.caller.tid, asked=began is not None):
            return None
        self.tally.count(verdict)
        entry = audit_record.build(self._origin, intent, verdict)
        told = None
        if verdict.effect is Effect.REFUSE and began and not verdict.told:
            told = self._tell(intent.caller.tid, began, tell.line(Record.of(entry)))
        self.log.submit(entry, extra if isinstance(extra, Pending) else None)
        return told

    def _has_its_record(self, tid: int, *, asked: bool) -> bool:
        now_s = time.monotonic()
        self._umounts = {each: at_s for each, at_s in self._umounts.items() if now_s - at_s < TOLD_AGAIN_S}
        if asked:
            self._umounts[tid] = now_s
            return False
        return self._umounts.pop(tid, None) is not None

    def tell(self, tid: int, began: int, text: str) -> Future[bool] | None:
        """Write a line to the terminal of a caller that began ``began`` ticks after boot, if it has one.

        The future is done when that is over.
        """
        return self._tell(tid, began, text)

    def _tell(self, tid: int, began: int, line: str) -> Future[bool] | None:
        """Nobody is kept for a line that cannot be written because the threads hang at other terminals."""
        self._telling = [told for told in self._telling if not told.done()]
        if len(self._telling) >= MOST_TELLING:
            return None
        told = self._teller.submit(tell.tell, tid, began, line)
        self._telling.append(told)
        return told

    def notice(self, kind: str, reason: str, facts: Mapping[str, object] | None = None) -> None:
        """A record that is no intent: start, stop, adoption, an alarm."""
        self.log.submit(audit_record.notice(self._origin, kind, reason, {**(facts or {}), **login_for(kind)}))

    def self_test(self, dev: DevNum | None, pid: int) -> None:
        """The record of a refusal that ``enforcer selftest`` has asked for."""
        self.notice(RECORD, self_test.REASON, {"scratch": str(dev), "pid": pid})

    def close(self) -> None:
        """Write what is queued and end."""
        self._teller.shutdown(wait=False, cancel_futures=True)
        self._builds.close()
        if not self.log.close():
            log.error("cannot finish writing the audit log")


@contextlib.contextmanager
def recording(
    settings: Settings, me: Holder, *, pinned: bool, judged: Judged, journal: Journal | None = None
) -> Iterator[Recorder]:
    """The audit log of this node. Its last record is that the daemon has stopped, and whether the gate stays."""
    path, origin = Path(settings.paths.log_dir) / "audit.jsonl", audit_record.Origin(me.node, me.boot_id)
    wait_for_command(Path(settings.paths.run_dir))
    numbers = EventNumbers(Path(settings.paths.run_dir), path.parent, me.boot_id)

    def hear(intent: Intent, verdict: Verdict) -> None:
        numbers.use(intent.id)
        judged(intent, verdict)

    recorder = Recorder(path, origin, group_id(settings.daemon.group), judged=hear, journal=journal)
    try:
        yield recorder
    finally:
        recorder.notice("stop", "enforcerd stopped", {"gate stays": pinned, "pinned": pinned})
        recorder.close()
