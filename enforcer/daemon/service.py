# SPDX-License-Identifier: GPL-2.0-or-later
"""One run of the daemon: it starts, is ready, waits, and ends."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager

from enforcer.daemon.assembly import Parts, put_together
from enforcer.daemon.base.notify import notify
from enforcer.daemon.base.tasks import Tasks
from enforcer.daemon.base.workers import Workers
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.wiring.core import Start

log = logging.getLogger(__name__)
_NEVER = 1 << 30


class Service:
    """``run()`` returns when ``stop()`` was called; the gate stays in force if it is pinned."""

    def __init__(self, start: Start, gate: AbstractAsyncContextManager[Gate], ready: Callable[[], None]) -> None:
        self._start, self._gate, self._ready = start, gate, ready
        self._tasks = Tasks()
        self._parts: Parts | None = None
        self._reload_when_ready = False

    async def run(self) -> None:
        """Start, serve until :meth:`stop`, end in order. Raises EnforcerError if it cannot start."""
        asyncio.get_running_loop().set_default_executor(Workers())  # for a program that runs it on a plain loop
        async with AsyncExitStack() as stack:
            try:
                with kept_for_good():
                    self._parts = await put_together(self._start, self._gate, self._tasks, stack)
                notify("READY=1\nSTATUS=enforcing")
                self._ready()
                _tell(self._parts)
                if self._reload_when_ready:
                    await self._parts.reload.try_now()
                await self._tasks.over()
            finally:
                notify("STOPPING=1")

    def stop(self) -> None:
        """End soon."""
        self._tasks.end()

    def reload(self) -> None:
        """Read the policy again, and how the store is reached. A mistake is logged, and what was in force stays."""
        if self._parts is None:
            self._reload_when_ready = True
        else:
            self._parts.reload.soon()


@contextmanager
def kept_for_good() -> Iterator[None]:
    """What is made within will stay, so Python never looks through all of it for garbage.

    With thousands of devices, the gate would wait for each such look. Young objects are collected as usual.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
        gc.collect(1)
        gc.freeze()
    finally:
        gc.set_threshold(young, middle, old)


def _tell(parts: Parts) -> None:
    worst_s = parts.session.worst_takeover_s()
    if worst_s is not None and parts.session.silences_itself():
        log.info("a holder that silences itself is taken over within %.1f s", worst_s)
    known = parts.devices.known.values()
    log.info(
        "ready: %d devices, %d of them guarded, policy generation %d",
        len(known),
        sum(k.guarding.guarded for k in known),
        parts.policy.now.generation,
    )
