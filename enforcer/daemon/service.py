# SPDX-License-Identifier: GPL-2.0-or-later
"""One run of the daemon: it starts, is ready, waits, and ends."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager

from enforcer.daemon.assembly import DaemonParts, assemble
from enforcer.daemon.base.notify import notify
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.base.workers import WorkerPool
from enforcer.daemon.judging.gate import Gate
from enforcer.daemon.wiring.core import StartOptions

log = logging.getLogger(__name__)
_NEVER = 1 << 30


class Service:
    """The daemon's lifetime. ``run()`` returns after ``stop()``; a pinned gate stays in force."""

    def __init__(self, start: StartOptions, gate: AbstractAsyncContextManager[Gate], ready: Callable[[], None]) -> None:
        self._start, self._gate, self._ready = start, gate, ready
        self._tasks = DaemonTasks()
        self._parts: DaemonParts | None = None
        self._reload_when_ready = False

    async def run(self) -> None:
        """Start, serve until :meth:`stop`, and stop in order. Raises EnforcerError if it cannot start."""
        asyncio.get_running_loop().set_default_executor(WorkerPool())  # for a program that runs it on a plain loop
        async with AsyncExitStack() as stack:
            try:
                with freeze_allocations():
                    self._parts = await assemble(self._start, self._gate, self._tasks, stack)
                notify("READY=1\nSTATUS=enforcing")
                self._ready()
                _log_ready(self._parts)
                if self._reload_when_ready:
                    await self._parts.reload.try_reload()
                await self._tasks.wait_for_stop()
            finally:
                notify("STOPPING=1")

    def stop(self) -> None:
        """Request the daemon's stop."""
        self._tasks.request_stop()

    def reload(self) -> None:
        """Reload the policy and the access to the store.

        An error is logged, and what was in force stays.
        """
        if self._parts is None:
            self._reload_when_ready = True
        else:
            self._parts.reload.reload_in_background()


@contextmanager
def freeze_allocations() -> Iterator[None]:
    """Exempt the objects made within from full garbage collections, because they will stay.

    With thousands of devices, the gate would wait for each such collection. Young objects are collected as usual.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
        gc.collect(1)
        gc.freeze()
    finally:
        gc.set_threshold(young, middle, old)


def _log_ready(parts: DaemonParts) -> None:
    worst_s = parts.session.worst_takeover_s()
    if worst_s is not None and parts.session.is_self_fencing():
        log.info("a holder that silences itself is taken over within %.1f s", worst_s)
    known = parts.devices.known.values()
    log.info(
        "ready: %d devices, %d of them guarded, policy generation %d",
        len(known),
        sum(k.guarding.guarded for k in known),
        parts.policy.now.generation,
    )
