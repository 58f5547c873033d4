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

from enforcer.daemon.judging.deadline_judge import DeadlineJudge
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.request import AskEntry, Request
from enforcer.daemon.requests.stages.self_test import is_self_test
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.linux.processes import process
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
ABANDONED_S = 3.0  # a caller that runs on after a signal and does not come back within this has given up
NOTIFY_S = 0.25  # how long a refused caller is kept so that it can be sent the reason
STALE_NS = 5_000_000_000  # a verdict that waited longer for its caller is reached again
KEPT_NS = 60_000_000_000  # how long a verdict waits for a caller that is stopped or frozen
LOADS_NS = 1_000_000_000  # for so long, the table loads of one program share one reading of its build id
_MAX_LATE = 1024
COUNTER_NAMES = {Effect.PERMIT: "permits", Effect.REFUSE: "refusals", Effect.WOULD_REFUSE: "would_refuse"}


class VerdictRecorder(Protocol):
    """Writes the audit log."""

    def prefetch_caller(self, tid: int) -> object:
        """Start reading what the record needs of a caller, while it surely waits."""

    def record_verdict(self, intent: Intent, verdict: Verdict, began: int | None, extra: object) -> Future[bool] | None:
        """Write the record. The future is done when the caller has been notified.

        ``began``: start of the caller in ticks after boot. ``extra``: the result of :meth:`prefetch_caller`.
        """


class PendingRequests:
    """All requests that are not answered yet. ``answer(read, value)`` ends the read in which a caller sleeps."""

    def __init__(
        self,
        tables: Tables,
        judge: DeadlineJudge,
        end_permit: Callable[[int], None],
        recorder: VerdictRecorder,
        answer: Callable[[int, bytes], None],
    ) -> None:
        self._tables, self._judge, self._end_permit = tables, judge, end_permit
        self._recorder, self._answer = recorder, answer
        self._by_key: dict[tuple[object, ...], Request] = {}
        self._by_read: dict[int, Request] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # The last caller to load a table, when, and its prefetch.
        self._last_loader: tuple[object, int, object] = None, 0, None
        self.late: dict[int, Verdict] = {}  # left to the kernel, by the number under which its event will come
        self.counts = {"asks": 0, "joined": 0, "permits": 0, "refusals": 0, "would_refuse": 0}

    def on_ask(self, tid: int, read: int) -> None:
        """Start or rejoin the request of thread ``tid``, which a gate holds until this read is answered."""
        raw = self._tables.asks.get(tid)
        if raw is None:
            log.error("somebody read the anchor's attribute without a request (tid %d)", tid)
            self._answer(read, b"")  # too short to be a verdict: no answer
            return
        try:
            entry = AskEntry.from_kernel(raw)
        except ValueError:
            self._answer(read, b"")
            return
        request = self._by_key.get(entry.key)
        if request is None:
            self._start_request(entry, read, raw.nonce)
        else:
            self._rejoin(request, entry, read, raw.nonce)

    def _start_request(self, entry: AskEntry, read: int, nonce: int) -> None:
        request = Request.from_entry(entry)
        if not is_self_test(request):  # which is neither counted nor recorded
            self.counts["asks"] += 1
            request.prefetched = self._prefetch_caller(request)
        request.read, request.nonce = read, nonce
        self._by_key[entry.key] = self._by_read[read] = request
        self._spawn(self._judge_and_reply(request))

    def _prefetch_caller(self, request: Request) -> object:
        """Have the recorder read the caller's facts.

        Once in a while is enough for a program that loads many tables.
        """
        entry, (loader, at_ns, prefetched) = request.entry, self._last_loader
        if entry.op is not abi.Op.FILE_IOCTL:
            return self._recorder.prefetch_caller(entry.tid)
        if loader != (entry.start_ns, request.caller) or entry.asked_ns - at_ns > LOADS_NS:
            prefetched = self._recorder.prefetch_caller(entry.tid)
            self._last_loader = (entry.start_ns, request.caller), entry.asked_ns, prefetched
        return prefetched

    def _rejoin(self, request: Request, entry: AskEntry, read: int, nonce: int) -> None:
        """Attach a caller that is back, in a new read, to its request.

        A verdict that was reached meanwhile holds for a while.
        """
        self.counts["joined"] += 1
        request.restart_number = entry.number
        log.debug("request %d: its caller is back", request.number)
        request.read, request.nonce, request.interrupted_ns = read, nonce, None
        self._by_read[read] = request
        if request.verdict is None:
            return
        if boot_ns() - request.verdict_ns > STALE_NS:
            request.verdict = None  # a permit does not keep; it is still the same request and the same record
            request.entry = entry  # with a deadline of its own
            self._spawn(self._judge_and_reply(request))
        else:
            self._spawn(self._reply(request))

    def on_interrupt(self, read: int) -> None:
        """Handle a caller that a signal has interrupted. Its read has ended, but its request stays."""
        request = self._by_read.pop(read, None)
        if request is None:
            return
        log.debug("request %d: a signal has taken its caller away", request.number)
        request.read, request.interrupted_ns = None, boot_ns()
        self._spawn(self._watch_interrupted(request, request.interrupted_ns))

    def waiting_count(self) -> int:
        """Return the number of callers that wait now."""
        return len(self._by_read)

    def longest_waiting(self, limit: int) -> list[Request]:
        """Return the requests of the ``limit`` callers that have waited longest."""
        return sorted((r for r in self._by_read.values() if not is_self_test(r)), key=lambda r: r.asked_ns)[:limit]

    async def close(self) -> None:
        """Stop all work. The callers that wait get no answer at once, as they would from a dead daemon."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._by_key.clear()
        while self._by_read:
            self._answer(self._by_read.popitem()[0], b"")

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _judge_and_reply(self, request: Request) -> None:
        verdict = request.verdict = await self._judge.verdict(request)
        request.verdict_ns = boot_ns()
        if not is_self_test(request) and not verdict.left_to_kernel:
            self.counts[COUNTER_NAMES[verdict.effect]] += 1
        if request.interrupted_ns is not None and not callers.is_alive(request.entry.tid, request.caller_start_ticks):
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
            await self._record_and_notify(request, verdict)
        if request.read != read:
            return  # interrupted meanwhile: whoever comes back is answered then
        op, flag = request.entry.op, abi.ReplyFlag
        has_dev = op is abi.Op.SB_MOUNT or (op is abi.Op.PARTITION and verdict.token)
        dev = request.resolved.dev if has_dev else None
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
            self.late[request.restart_number or request.number] = verdict
            if len(self.late) > _MAX_LATE:
                del self.late[next(iter(self.late))]
        self._answer(read, b"" if verdict.left_to_kernel else bytes(reply))

    async def _record_and_notify(self, request: Request, verdict: Verdict) -> None:
        """Record the verdict, and wait briefly until the caller is notified.

        No error with a record may keep a caller from its answer.
        """
        try:
            notified = self._record(request, request.intent, verdict)
            if notified is not None:
                await asyncio.wait({asyncio.wrap_future(notified)}, timeout=NOTIFY_S)
        except Exception:
            log.exception("request %d could not be recorded", request.number)

    def _record(self, request: Request, intent: Intent, verdict: Verdict) -> Future[bool] | None:
        if request.entry.op is abi.Op.FILE_OPEN:
            self._end_permit(request.number)  # the file is counted since before it was asked for
        return self._recorder.record_verdict(intent, verdict, request.caller_start_ticks, request.prefetched)

    async def _watch_interrupted(self, request: Request, left_ns: int) -> None:
        """Drop the request once its caller is dead, or runs on without coming back. ``left_ns``: when it left."""
        stopped_ns = left_ns
        while True:
            await asyncio.sleep(0.1)
            if request.interrupted_ns != left_ns:
                return  # it came back
            now_ns, tid = boot_ns(), request.entry.tid
            if _is_stopped(tid):
                stopped_ns = now_ns
            abandoned = now_ns - stopped_ns > ABANDONED_S * 1e9 or now_ns - left_ns > KEPT_NS
            if abandoned or not callers.is_alive(tid, request.caller_start_ticks):
                self._forget(request)
                return

    def _forget(self, request: Request) -> None:
        if self._by_key.pop(request.entry.key, None) is None:
            return
        request.interrupted_ns = None
        self._end_permit(request.number)
        if not request.recorded:
            intent = request.intent if request.verdict else request.unresolved_intent  # the stages are still at work
            self._record(request, intent, self._judge.caller_gone_verdict(request))


def _is_stopped(tid: int) -> bool:
    """Return True if a task is stopped, traced or frozen, and so cannot come back by itself.

    See proc(5), field 3 of stat.
    """
    try:
        if process.stat(tid).state in ("T", "t"):
            return True
        with open(f"/proc/{tid}/wchan", "rb") as wchan:
            return b"freez" in wchan.read()
    except (OSError, ValueError):
        return False
