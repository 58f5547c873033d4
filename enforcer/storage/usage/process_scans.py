# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks at all processes. Beside many open files one takes minutes, so only one runs, and it serves all who wait.

A look proves only what was so while it ran. So each caller gets one that begins after the call.

A look whose thread computes is slow, and is waited for. One whose thread gets no further is stuck, as on a dead file
server. Then another begins beside it, and passes that filesystem over (``usage.Stats``).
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
_STUCK_S = 15.0  # a look that has not computed for so long is stuck
_FRESH_S = 2.0  # outside the daemon nothing counts new uses, so an older look serves nobody
_Found = Mapping[DevNum, Usage]


class _Look:
    """One look, in a thread that may never end."""

    def __init__(self, scan: Callable[[], _Found]) -> None:
        self.answer = Future[_Found]()
        self._clock: int | None = None
        self._cpu_ns = -1
        threading.Thread(target=self._work, args=(scan,), name="processes", daemon=True).start()

    def is_stuck(self) -> bool:
        """Tell whether its thread has not computed since the last call."""
        before = self._cpu_ns
        with contextlib.suppress(OSError):  # it has just ended
            if self._clock is not None:
                self._cpu_ns = time.clock_gettime_ns(self._clock)
                return self._cpu_ns == before
        return False

    def _work(self, scan: Callable[[], _Found]) -> None:
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        try:
            self.answer.set_result(scan())
        except BaseException as error:
            self.answer.set_exception(error)


class Looks:
    """The looks of the daemon. It belongs to one event loop."""

    def __init__(self, scan: Callable[[], _Found]) -> None:
        self._scan = scan
        self._waiting: set[asyncio.Future[_Found]] = set()  # for a look that has not begun
        self._serving: asyncio.Task[None] | None = None
        self._stuck: list[_Look] = []

    async def fresh(self) -> _Found:
        """Wait for a look that begins after this call, however long it takes. Others get the same objects."""
        answer: asyncio.Future[_Found] = asyncio.get_running_loop().create_future()
        self._waiting.add(answer)
        if self._serving is None or self._serving.done():
            self._serving = asyncio.create_task(self._serve())
        try:
            return await answer
        finally:
            self._waiting.discard(answer)

    async def _serve(self) -> None:
        served: set[asyncio.Future[_Found]] = set()  # those of a stuck look take whichever look ends first
        while served := {answer for answer in served | self._waiting if not answer.done()}:
            self._waiting.clear()
            await self._look_for(served)

    async def _look_for(self, served: Collection[asyncio.Future[_Found]]) -> None:
        """Look once. Returns when that look has ended, or is stuck."""
        loop = asyncio.get_running_loop()
        ended = loop.create_future()

        def tell(found: Future[_Found]) -> None:
            ended.set_result(None)
            for answer in (each for each in served if not each.done()):
                if (error := found.exception()) is not None:
                    answer.set_exception(error)
                else:
                    answer.set_result(found.result())

        def hand_over(found: Future[_Found]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(tell, found)

        self._stuck = [look for look in self._stuck if not look.answer.done()]
        look = _Look(self._scan)
        look.answer.add_done_callback(hand_over)
        while not ended.done():
            # Each stuck look keeps a thread for good, so the next one is given more time.
            await asyncio.wait({ended}, timeout=_STUCK_S * 2 ** len(self._stuck))
            if not ended.done() and look.is_stuck():
                log.warning("a scan of all processes is stuck, perhaps on a dead file server; another one begins")
                self._stuck.append(look)
                return


class SharedLook:
    """One look for all threads of a program that has no event loop."""

    def __init__(self, scan: Callable[[], _Found]) -> None:
        self._scan = scan
        self._turn = threading.Lock()
        self._found: _Found | None = None
        self._ended_s: float | None = None

    def recent(self) -> _Found:
        """Return a look that has just ended. Raises TimeoutError once a look has got stuck."""
        with self._turn:
            if self._ended_s is None or (self._found is not None and time.monotonic() - self._ended_s > _FRESH_S):
                look = _Look(self._scan)
                while not wait([look.answer], _STUCK_S).done and not look.is_stuck():
                    pass
                self._found = look.answer.result() if look.answer.done() else None
                self._ended_s = time.monotonic()
            if self._found is None:
                raise TimeoutError
            return self._found
