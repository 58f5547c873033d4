# SPDX-License-Identifier: GPL-2.0-or-later
"""Requests whose callers wait in the kernel: one request for each caller, however often its system call is restarted.

A signal takes the caller out of the gate at once, but its request stays. If the caller comes back with the same system
call (a handler with SA_RESTART, a stop and continue, the freezer), it joins its request, or gets the verdict that was
reached meanwhile. If it does not come back, the request is dropped and recorded as such. An open through io_uring is
never restarted, so it leaves only if it is killed (``kernel/interrupts.py``).
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Protocol

from enforcer.daemon.judging.answer_in_time import AnswerInTime
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import Entry, Request
from enforcer.daemon.requests.stages.self_test import is_self_test
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.linux.processes import process
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
ABANDONED_S = 3.0  # a caller that runs on after a signal and does not come back within this has given up
TELL_S = 0.25  # how long a refused caller is kept so that it can be told why
STALE_NS = 5_000_000_000  # a verdict that waited longer for its caller is reached anew
KEPT_NS = 60_000_000_000  # how long a verdict waits for a caller that is stopped or frozen
LOADS_NS = 1_000_000_000  # for so long, the table loads of one program share one reading of its build id
_MOST_LATE = 1024
COUNTED = {Effect.PERMIT: "permits", Effect.REFUSE: "refusals", Effect.WOULD_REFUSE: "would_refuse"}


class Recorder(Protocol):
    """Writes the audit log."""

    def noticed(self, tid: int) -> object:
        """Begin to read what the record needs of a caller, while it surely waits."""

    def verdict(self, intent: Intent, verdict: Verdict, began: int | None, extra: object) -> Future[bool] | None:
        """Write the record. The future is done when the caller was told.

        ``began``: start of the caller in ticks after boot; ``extra``: what :meth:`noticed` gave.
        """


class PendingRequests:
    """All requests that are not answered yet. ``answer(read, value)`` ends the read in which a caller sleeps."""

    def __init__(
        self,
        tables: Tables,
        judge: AnswerInTime,
        leases: Leases,
        recorder: Recorder,
        answer: Callable[[int, bytes], None],
    ) -> None:
        self._tables, self._judge, self._leases = tables, judge, leases
        self._recorder, self._answer = recorder, answer
        self._by_key: dict[tuple[object, ...], Request] = {}
        self._by_read: dict[int, Request] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._loader: tuple[object, int, object] = None, 0, None  # who has loaded a table last, when, and its look
        self.late: dict[int, Verdict] = {}  # left to the kernel, by the number under which its event will come
        self.counts = {"asks": 0, "joined": 0, "permits": 0, "refusals": 0, "would_refuse": 0}

    def asked(self, tid: int, read: int) -> None:
        """A gate holds thread ``tid``, which waits for the answer to this read."""
        raw = self._tables.asks.get(tid)
        if raw is None:
            log.error("somebody read the anchor's attribute without a request (tid %d)", tid)
            self._answer(read, b"")  # too short to be a verdict: no answer
            return
        try:
            entry = Entry.of(raw)
        except ValueError:
            self._answer(read, b"")
            return
        request = self._by_key.get(entry.key)
        if request is None:
            self._begin(entry, read, raw.nonce)
        else:
            self._join(request, entry, read, raw.nonce)

    def _begin(self, entry: Entry, read: int, nonce: int) -> None:
        request = Request.of(entry)
        if not is_self_test(request):  # which is neither counted nor recorded
            self.counts["asks"] += 1
            request.noticed = self._noticed(request)
        request.read, request.nonce = read, nonce
        self._by_key[entry.key] = self._by_read[read] = request
        self._start(self._judged(request))

    def _noticed(self, request: Request) -> object:
        """Have the recorder look at the caller; once in a while is enough for a program that loads many tables."""
        entry, (who, at_ns, noticed) = request.entry, self._loader
        if entry.op is not abi.Op.FILE_IOCTL:
            return self._recorder.noticed(entry.tid)
        if who != (entry.start_ns, request.caller) or entry.asked_ns - at_ns > LOADS_NS:
            noticed = self._recorder.noticed(entry.tid)
            self._loader = (entry.start_ns, request.caller), entry.asked_ns, noticed
        return noticed

    def _join(self, request: Request, entry: Entry, read: int, nonce: int) -> None:
        """The caller is back, in a new read. What was decided for it meanwhile holds for a while."""
        self.counts["joined"] += 1
        request.asked_as = entry.number
        log.debug("request %d: its caller is back", request.number)
        request.read, request.nonce, request.left_ns = read, nonce, None
        self._by_read[read] = request
        if request.verdict is None:
            return
        if boot_ns() - request.verdict_ns > STALE_NS:
            request.verdict = None  # a permit does not keep; it is still the same request and the same record
            request.entry = entry  # with a deadline of its own
            self._start(self._judged(request))
        else:
            self._start(self._reply(request))

    def interrupted(self, read: int) -> None:
        """The caller has a signal to handle. Its read has ended, its request stays."""
        request = self._by_read.pop(read, None)
        if request is None:
            return
        log.debug("request %d: a signal has taken its caller away", request.number)
        request.read, request.left_ns = None, boot_ns()
        self._start(self._watch_left(request, request.left_ns))

    def waiting(self) -> int:
        """How many callers wait now."""
        return len(self._by_read)

    def longest_waiting(self, most: int) -> list[Request]:
        """The requests of so many callers that wait now."""
        return sorted((r for r in self._by_read.values() if not is_self_test(r)), key=lambda r: r.asked_ns)[:most]

    async def close(self) -> None:
        """Stop all work. The callers that wait get no answer at once, as they would from a dead daemon."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._by_key.clear()
        while self._by_read:
            self._answer(self._by_read.popitem()[0], b"")

    def _start(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _judged(self, request: Request) -> None:
        verdict = request.verdict = await self._judge.verdict(request)
        request.verdict_ns = boot_ns()
        if not is_self_test(request) and not verdict.left_to_kernel:
            self.counts[COUNTED[verdict.effect]] += 1
        if request.left_ns is not None and not callers.alive(request.entry.tid, request.caller_began):
            self._forget(request)
        elif request.read is not None:
            await self._reply(request)

    async def _reply(self, request: Request) -> None:
        """Record the verdict once, let the caller read its line while it surely is there, then answer."""
        verdict, read = request.verdict, request.read
        if verdict is None or read is None:
            return
        if not request.recorded and verdict.final:
            request.recorded = True
            await self._record_and_tell(request, verdict)
        if request.read != read:
            return  # interrupted meanwhile: whoever comes back is answered then
        op, flag = request.entry.op, abi.ReplyFlag
        told = op is abi.Op.SB_MOUNT or (op is abi.Op.PARTITION and verdict.token)
        dev = request.found.dev if told else None
        reply = abi.Reply(
            nonce=request.nonce,
            intent=request.number,
            verdict=-(verdict.errno or errno.EBUSY) if verdict.effect is Effect.REFUSE else 0,
            dev=dev.to_kernel() if dev else 0,
            flags=verdict.carrier * flag.CARRIER
            | verdict.shared * flag.CLUSTER
            | verdict.reader * flag.READER
            | verdict.commands_only * flag.NO_USE,
        )
        self._by_read.pop(read, None)
        self._by_key.pop(request.entry.key, None)
        if verdict.left_to_kernel:
            self.late[request.asked_as or request.number] = verdict
            if len(self.late) > _MOST_LATE:
                del self.late[next(iter(self.late))]
        self._answer(read, b"" if verdict.left_to_kernel else bytes(reply))

    async def _record_and_tell(self, request: Request, verdict: Verdict) -> None:
        """Nothing that goes wrong with a record may keep a caller from its answer."""
        try:
            told = self._record(request, request.intent, verdict)
            if told is not None:
                await asyncio.wait({asyncio.wrap_future(told)}, timeout=TELL_S)
        except Exception:
            log.exception("request %d could not be recorded", request.number)

    def _record(self, request: Request, intent: Intent, verdict: Verdict) -> Future[bool] | None:
        if request.entry.op is abi.Op.FILE_OPEN:
            self._leases.taking.permit_over(request.number)  # the file is counted since before it was asked for
        return self._recorder.verdict(intent, verdict, request.caller_began, request.noticed)

    async def _watch_left(self, request: Request, left_ns: int) -> None:
        """Drop the request once its caller is dead, or runs on without coming back. ``left_ns``: when it left."""
        stopped_ns = left_ns
        while True:
            await asyncio.sleep(0.1)
            if request.left_ns != left_ns:
                return  # it came back
            now_ns, tid = boot_ns(), request.entry.tid
            if _stopped(tid):
                stopped_ns = now_ns
            abandoned = now_ns - stopped_ns > ABANDONED_S * 1e9 or now_ns - left_ns > KEPT_NS
            if abandoned or not callers.alive(tid, request.caller_began):
                self._forget(request)
                return

    def _forget(self, request: Request) -> None:
        if self._by_key.pop(request.entry.key, None) is None:
            return
        request.left_ns = None
        self._leases.taking.permit_over(request.number)
        if not request.recorded:
            intent = request.intent if request.verdict else request.intent_as_told  # the stages are still at work
            self._record(request, intent, self._judge.caller_gone(request))


def _stopped(tid: int) -> bool:
    """True if a task is stopped, traced or frozen and so cannot come back by itself (proc(5), field 3 of stat)."""
    try:
        if process.stat(tid).state in ("T", "t"):
            return True
        with open(f"/proc/{tid}/wchan", "rb") as wchan:
            return b"freez" in wchan.read()
    except (OSError, ValueError):
        return False
