# SPDX-License-Identifier: GPL-2.0-or-later
"""Scans all processes. With many open files that takes minutes, so one scan serves all who wait.

A scan proves only what was true while it ran. So each caller gets one that begins after the call.

A scan whose thread computes is slow, and is waited for. One whose thread makes no progress is stuck, as on a dead file
server. Then another begins beside it, and skips that filesystem (``FileStatter``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, wait

from enforcer.model.disks.resource import DevNum
from enforcer.storage.usage.scan import Usage

log = logging.getLogger(__name__)
_STUCK_S = 15.0  # a scan that has not computed for so long is stuck
_FRESH_S = 2.0  # outside the daemon nothing counts new uses, so an older scan serves nobody
_ScanResult = Mapping[DevNum, Usage]


class _ScanThread:
    """One scan, in a thread that may never end."""

    def __init__(self, scan: Callable[[], _ScanResult]) -> None:
        self.answer = Future[_ScanResult]()
        self._clock: int | None = None
        self._cpu_ns = -1
        threading.Thread(target=self._work, args=(scan,), name="processes", daemon=True).start()

    def is_stuck(self) -> bool:
        """Return True if its thread has used no CPU time since the last call."""
        before = self._cpu_ns
        with contextlib.suppress(OSError):  # it has just ended
            if self._clock is not None:
                self._cpu_ns = time.clock_gettime_ns(self._clock)
                return self._cpu_ns == before
        return False

    def _work(self, scan: Callable[[], _ScanResult]) -> None:
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        try:
            self.answer.set_result(scan())
        except BaseException as error:
            self.answer.set_exception(error)


class ProcessScanScheduler:
    """Runs the daemon's scans of all processes. It belongs to one event loop."""

    def __init__(self, scan: Callable[[], _ScanResult]) -> None:
        self._scan = scan
        self._waiting: set[asyncio.Future[_ScanResult]] = set()  # for a scan that has not begun
        self._serving: asyncio.Task[None] | None = None
        self._stuck: list[_ScanThread] = []

    async def scan(self) -> _ScanResult:
        """Wait for a scan that begins after this call, however long it takes.

        Other callers get the same objects.
        """
        answer: asyncio.Future[_ScanResult] = asyncio.get_running_loop().create_future()
        self._waiting.add(answer)
        if self._serving is None or self._serving.done():
            self._serving = asyncio.create_task(self._serve())
        try:
            return await answer
        finally:
            self._waiting.discard(answer)

    async def _serve(self) -> None:
        served: set[asyncio.Future[_ScanResult]] = set()  # those of a stuck scan take whichever scan ends first
        while served := {answer for answer in served | self._waiting if not answer.done()}:
            self._waiting.clear()
            await self._run_scan(served)

    async def _run_scan(self, served: Collection[asyncio.Future[_ScanResult]]) -> None:
        """Scan once for these callers. Returns when that scan has ended, or is stuck."""
        loop = asyncio.get_running_loop()
        ended = loop.create_future()

        def deliver(found: Future[_ScanResult]) -> None:
            ended.set_result(None)
            for answer in (each for each in served if not each.done()):
                if (error := found.exception()) is not None:
                    answer.set_exception(error)
                else:
                    answer.set_result(found.result())

        def on_done(found: Future[_ScanResult]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(deliver, found)

        self._stuck = [thread for thread in self._stuck if not thread.answer.done()]
        thread = _ScanThread(self._scan)
        thread.answer.add_done_callback(on_done)
        while not ended.done():
            # Each stuck scan keeps a thread for good, so the next one is given more time.
            await asyncio.wait({ended}, timeout=_STUCK_S * 2 ** len(self._stuck))
            if not ended.done() and thread.is_stuck():
                log.warning("a scan of all processes is stuck, perhaps on a dead file server; another one begins")
                self._stuck.append(thread)
                return


class SharedProcessScan:
    """One scan for all threads of a program that has no event loop."""

    def __init__(self, scan: Callable[[], _ScanResult]) -> None:
        self._scan = scan
        self._lock = threading.Lock()
        self._found: _ScanResult | None = None
        self._ended_s: float | None = None

    def recent(self) -> _ScanResult:
        """Return the result of a scan that has just ended. Raises TimeoutError once one is stuck."""
        with self._lock:
            if self._ended_s is None or (self._found is not None and time.monotonic() - self._ended_s > _FRESH_S):
                thread = _ScanThread(self._scan)
                while not wait([thread.answer], _STUCK_S).done and not thread.is_stuck():
                    pass
                self._found = thread.answer.result() if thread.answer.done() else None
                self._ended_s = time.monotonic()
            if self._found is None:
                raise TimeoutError
            return self._found
