# SPDX-License-Identifier: GPL-2.0-or-later
"""The audit log: one line per record, written by one thread that nobody waits for.

A verdict must not wait for a disk, and a disk that is full must not go unnoticed. So ``submit`` puts the
record into a bounded queue and returns; what cannot be queued or written is counted, and as soon as writing
works again a ``gap`` record says how many are missing and why. Followers and the journal get a record even
if the disk did not take it.

Refusals by the thousand must not fill the disk. logrotate runs once a day, so a file that is full before that is set
aside here. If another one is full by then, its records are dropped: the beginning of a flood stays, and its end.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import stat
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from enforcer.audit.buildid import PendingBuildId
from enforcer.audit.chain import Tail, digest, first_record, read_tail, rotated_tail
from enforcer.audit.journal import Journal, fields
from enforcer.audit.read.time_bound import KEY as BEFORE
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.record import GAP, Origin, notice
from enforcer.audit.sentence import describe_record
from enforcer.linux.files import disk_space
from enforcer.linux.presence import exists
from enforcer.model.default_paths import AUDIT_LOG
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Effect
from enforcer.util.escape import to_json
from enforcer.util.plural import counted

log = logging.getLogger(__name__)
LOG: Final = Path(AUDIT_LOG)
FULL_BYTES = 128 << 20  # more than logrotate leaves in a file (tools/shipped/systemd/logrotate.conf)
FULL_SUFFIX = ".full"  # what the name of the file that is set aside ends in
_RETRY_S = 1.0  # how often a gap record is tried while nothing else is submitted
_BURST_S = 0.2  # LVM loads hundreds of tables. To wake the log's thread for each would hold up the next
_FLAGS = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC

Follower = Callable[[Mapping[str, object]], None]
_Job = tuple[dict[str, object], PendingBuildId | None]


class AuditLog:
    """The audit log of one node. Any thread may call any method; none raises on a disk error."""

    def __init__(
        self,
        path: Path,
        origin: Origin,
        *,
        group: int | None = None,
        journal: Journal,
        capacity: int = 4096,
    ) -> None:
        self._path = path
        self._aside = path.with_name(path.name + FULL_SUFFIX)
        self._origin = origin
        self._group = group  # may read the log; without one it is for root alone
        self._journal = journal
        self._queue: queue.Queue[_Job | None] = queue.Queue(capacity)
        self._lock = threading.Lock()  # guards the three below
        self._lost = 0
        self._loss_reasons: list[str] = []
        self._follows = ""  # digest of the last line before records that were dropped
        self._followers: list[Follower] = []
        self._counts = {"written": 0, "lost": 0, "write_errors": 0, "gaps": 0, "followers_dropped": 0}
        self._fd = -1
        self._tail: Tail | None = None  # what to chain to; None until the file was opened once
        self._reopen = False
        self.is_overflowing = False  # records were dropped for the size of the file, and nobody has rotated it since
        self._closing = False
        self._urgent = threading.Event()  # a record waits that is no part of a burst
        self._thread = threading.Thread(target=self._work, name="audit-log", daemon=True)
        self._thread.start()

    def submit(self, record: dict[str, object], build_id: PendingBuildId | None = None) -> None:
        """Queue a record. The log owns it from now on, and fills in ``seq``, ``prev`` and the build id."""
        if self._closing:
            return
        try:
            self._queue.put_nowait((record, build_id))
        except queue.Full:
            self._count_lost(1, "the queue was full")
        if not _comes_in_bursts(record):
            self._urgent.set()

    def subscribe(self, follower: Follower) -> Callable[[], None]:
        """Call ``follower`` with every new record, in the log's thread. Return a function to unsubscribe.

        A follower must hand the record on and return (``loop.call_soon_threadsafe``); one that raises is dropped.
        """
        with self._lock:
            self._followers.append(follower)

        def unsubscribe() -> None:
            with self._lock:
                self._followers = [other for other in self._followers if other is not follower]

        return unsubscribe

    def reopen(self) -> None:
        """Reopen the file before the next record (SIGHUP). A renamed file is noticed without it."""
        self._reopen = True

    def loss_reason(self) -> str:
        """Return why records are being lost; "" once a gap record has been written for them."""
        with self._lock:
            return ("; ".join(self._loss_reasons) or "it cannot be written") if self._lost else ""

    def counters(self) -> dict[str, int]:
        """Return the counts of written and lost records since the start."""
        with self._lock:
            counts = dict(self._counts)
        counts.update(journal_sent=self._journal.sent, journal_lost=self._journal.lost)
        return counts

    def close(self, timeout: float = 5.0) -> bool:
        """Write what is queued and stop. Return False on a timeout."""
        self._closing = True
        self._urgent.set()
        try:
            self._queue.put(None, timeout=timeout)
        except queue.Full:
            return False
        self._thread.join(timeout)
        return not self._thread.is_alive()

    # What follows runs in the log's own thread.

    def _work(self) -> None:
        while True:
            try:
                job = self._queue.get(timeout=_RETRY_S if self._lost or self.is_overflowing else None)
            except queue.Empty:
                self._ensure_writable()
                continue
            if job is None:
                break
            try:
                self._handle(*job)
                if _comes_in_bursts(job[0]):
                    self._wait_for_burst()
            except Exception as error:  # a record that cannot be encoded must not end the log
                self._count_lost(1, f"{type(error).__name__}: {error}")
        if self._lost:
            self._ensure_writable()
        self._close_file()
        self._journal.close()

    def _wait_for_burst(self) -> None:
        """Wait for more records of a burst before the next is written."""
        self._urgent.clear()
        if self._queue.empty() and not self._closing:
            self._urgent.wait(_BURST_S)

    def _handle(self, record: dict[str, object], build_id: PendingBuildId | None) -> None:
        caller = record.get("caller")
        if build_id is not None and isinstance(caller, dict):
            caller["build_id"] = build_id.value()
        line_digest = self._append(record) if self._ensure_writable() else ""
        if not line_digest:
            self._count_lost(1, "")
        self._publish(record, line_digest)
        if line_digest and _needs_fsync(record):
            with contextlib.suppress(OSError):
                os.fsync(self._fd)

    def _ensure_writable(self) -> bool:
        """Open the log if needed, and write a gap record for all losses. Return True on success."""
        try:
            if self._tail is None or self._reopen or self._was_moved():
                self._open()
            elif os.fstat(self._fd).st_size >= FULL_BYTES:
                self._free_space()
            self.is_overflowing = self.is_overflowing and exists(self._aside)
        except OSError as error:
            self._on_write_error(error)
            return False
        tail = self._tail
        with self._lock:
            lost, why = self._lost, list(self._loss_reasons)
        if tail is None or not (lost or tail.damaged):
            return tail is not None
        facts: dict[str, object] = {"lost": lost}
        if tail.damaged:
            facts["after"] = tail.after
            why.insert(0, "the line before was damaged")
        if self._follows:
            facts["follows"] = self._follows
        facts["why"] = "; ".join(why)
        count = f"{counted(lost, 'record')} lost: " if lost else ""  # nobody knows what a torn line held
        gap = notice(self._origin, GAP, f"{count}{facts['why']}", facts)
        line_digest = self._append(gap)
        if not line_digest:
            return False
        self._follows = ""
        with self._lock:
            self._lost -= lost
            self._loss_reasons = self._loss_reasons if self._lost else []
            self._counts["gaps"] += 1
        self._publish(gap, line_digest)
        return True

    def _free_space(self) -> None:
        """Set a full file aside, or empty it if one is aside already. Raises OSError."""
        if not exists(self._aside):
            self._path.rename(self._aside)
            self._open()
            return
        dropped, size = first_record(self._fd), os.fstat(self._fd).st_size
        os.ftruncate(self._fd, 0)
        if self._tail is None or dropped is None:
            return
        before = dropped.raw.get("follows")  # it was made when others were dropped: they count once more
        count = self._tail.seq - dropped.seq + (dropped.lost if before else 1)
        self._follows = str(before or dropped.prev)
        self.is_overflowing = True
        self._count_lost(count, f"the log had reached {FULL_BYTES >> 20} MiB")
        self._tail = Tail(self._tail.prev, self._tail.seq, before=self._tail.before.plus_bytes(-size))

    def _append(self, record: dict[str, object]) -> str:
        """Write one record with one write(2). Return the line's digest, or "" if that failed."""
        tail = self._tail or Tail()
        record["seq"] = tail.seq + 1
        record["prev"] = tail.prev
        start = b"\n" if tail.torn else b""
        before = tail.before.plus_bytes(len(start))
        record[BEFORE] = before.as_json()
        line = to_json(record).encode("ascii")
        text = start + line + b"\n"
        try:
            written = os.write(self._fd, text)
        except OSError as error:
            self._on_write_error(error)
            return ""
        if written < len(text) - 1:
            self._on_write_error(OSError("a line was written in part"))
            self._tail = _tail_after_partial_write(tail, text[:written], start)
            return ""
        known = before.plus_record(record.get("time"), written - len(start))
        self._tail = Tail(digest(line), tail.seq + 1, torn=written < len(text), before=known)
        with self._lock:
            self._counts["written"] += 1
        return self._tail.prev

    def _publish(self, record: Mapping[str, object], line_digest: str) -> None:
        if record.get("effect") != Effect.PERMIT:  # most records are permits, and no news
            view = AuditRecord.from_json(record)
            self._journal.send(fields(view, describe_record(view), line_digest))
        with self._lock:
            followers = list(self._followers)
        for follower in followers:
            try:
                follower(record)
            except Exception:  # somebody else's code, as when its event loop is closed
                with self._lock:
                    self._followers = [other for other in self._followers if other is not follower]
                    self._counts["followers_dropped"] += 1

    def _open(self) -> None:
        """Open the file and find what to chain to.

        Memory goes before the file: after a rotation the chain goes on, and a file that was exchanged under a
        running daemon shows as a break. Only a daemon that has just started has to believe what it finds.
        """
        fd = os.open(self._path, _FLAGS, 0o600)
        try:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise OSError(f"{self._path} is not a regular file")
            if self._group is not None:
                os.fchown(fd, -1, self._group)
                os.fchmod(fd, 0o640)
            tail = read_tail(fd)
            if self._tail is None and not tail.prev:  # the last daemon wrote nothing after a rotation
                tail = rotated_tail(self._path)
        except BaseException:
            os.close(fd)
            raise
        self._close_file()
        self._fd = fd
        self._reopen = False
        self._tail = tail if self._tail is None else replace(self._tail, torn=tail.torn)

    def _was_moved(self) -> bool:
        """Return True if the path no longer leads to the open file, as after logrotate's rename."""
        try:
            there, here = self._path.lstat(), os.fstat(self._fd)
        except OSError:
            return True
        return (there.st_dev, there.st_ino) != (here.st_dev, here.st_ino)

    def _close_file(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _on_write_error(self, error: OSError) -> None:
        if disk_space.find_space_error(error):
            log.error("audit records are lost: %s", OSError(error.errno, error.strerror, str(self._path)))
        with self._lock:
            self._counts["write_errors"] += 1
            self._add_loss_reason(error.strerror or str(error))

    def _count_lost(self, count: int, why: str) -> None:
        with self._lock:
            self._lost += count
            self._counts["lost"] += count
            self._add_loss_reason(why)

    def _add_loss_reason(self, why: str) -> None:
        if why and why not in self._loss_reasons and len(self._loss_reasons) < 8:
            self._loss_reasons.append(why)


def _needs_fsync(record: Mapping[str, object]) -> bool:
    """Return True if a record belongs to an emergency, which often ends with a power cut."""
    return "user" in record or record.get("kind") in ("conflict", "start")


def _comes_in_bursts(record: Mapping[str, object]) -> bool:
    return record.get("kind") == UseKind.DM_LOAD and record.get("effect") == Effect.PERMIT


def _tail_after_partial_write(tail: Tail, part: bytes, start: bytes) -> Tail:
    """Return the end of the log after a write that a full disk cut short."""
    line, before = part[len(start) :], tail.before.plus_bytes(len(part))
    if not line:
        return replace(tail, torn=tail.torn and not part, before=before)
    after = tail.after if tail.damaged else tail.prev
    return Tail(digest(line), tail.seq, damaged=True, torn=True, after=after, before=before)
