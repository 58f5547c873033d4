# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's side of the daemon: the loaded programs, their tables, and their channels.

The programs report events through a ring buffer. They ask through the upcall server, by way of its anchor: a process
that has to run as long as any caller may ask.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.judging import probe
from enforcer.daemon.reporting.earlier_runs import used_numbers
from enforcer.kernel import abi, program
from enforcer.kernel.events import EventStream, KernelEvent
from enforcer.kernel.interrupts import must_wait
from enforcer.kernel.program import AttachedGate
from enforcer.kernel.protection import GateProtection, describe_gap, mount_of, parts_of, parts_without_unique_ids
from enforcer.kernel.tables import Tables
from enforcer.kernel.upcall import UpcallServer
from enforcer.node.run_files import read_heartbeat
from enforcer.policy.rules import Implicit, Policy
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
WATCH_S = 1.0


class UpcallHandler(Protocol):
    """Handler for the callers that wait at the gate."""

    def on_ask(self, tid: int, unique: int) -> None:
        """Handle a request of thread ``tid``; :meth:`Gate.answer` must follow for ``unique``."""

    def on_interrupt(self, unique: int) -> None:
        """Handle the interruption of a waiting caller by a signal."""


class Gate:
    """The loaded gate, made by :func:`open_gate`. No caller is answered before :meth:`serve`."""

    def __init__(
        self,
        attached: AttachedGate,
        tables: Tables,
        upcall: UpcallServer,
        events: EventStream,
        run_dir: Path,
        *,
        protect: bool,
    ) -> None:
        self._protection, self._protect, self._run_dir = GateProtection(attached.maps), protect, run_dir
        self.tables = tables
        self._attached, self._upcall, self._events = attached, upcall, events
        self._gap = ""

    def answer(self, unique: int, value: bytes) -> None:
        """Send a verdict to a caller that waits."""
        self._upcall.send_verdict(unique, value)

    @property
    def adopted(self) -> bool:
        """True if the programs were in force before this daemon."""
        return self._attached.adopted

    async def serve(
        self, answers: UpcallHandler, handle: Callable[[KernelEvent], None], *, lost: Callable[[str], None]
    ) -> None:
        """Let callers ask, and hand each event to ``handle``, from now on. Raises KernelError, OSError.

        ``lost(why)`` is called if nobody can be answered any more.
        """
        gone = partial(lost, "the upcall connection was ended from outside")
        await self._upcall.start(answers.on_ask, answers.on_interrupt, gone)
        await self._register_anchor()
        await self._events.start(handle)

    async def enforce(self, policy: Policy) -> None:
        """Turn on enforcement. Raises EnforcerError if the gate fails the self-test."""
        self.tables.configure(enforce=1, strict=0, unknown_allow=int(policy.defaults.unknown is Implicit.PERMIT))
        await asyncio.to_thread(self._apply_protection)
        await probe.run_self_test(self._attached.programs)

    def _apply_protection(self) -> None:
        """Protect what this kernel can protect. A gate that ends with this process is a trial, and is left out."""
        self._gap = describe_gap(program.object_path())
        if self._gap:
            log.warning("%s", self._gap)
        pins = self._attached.pinned if self._protect else None
        if pins is None:
            self._protection.protect_only([])
        elif self._gap:
            self._protection.protect_only([*parts_without_unique_ids(pins)])
        else:
            self._protection.protect_only([*parts_of(pins), mount_of(self._run_dir / abi.UPCALL / abi.SERVED)])

    def _register_revoker(self) -> None:
        """Register the revoker's pid with the gate, because it cannot reach the tables itself."""
        beat = read_heartbeat(self._run_dir)
        if beat is not None and not beat.is_silent(boot_ns()):
            with contextlib.suppress(ProcessLookupError):
                self.tables.register_process(abi.REVOKER, beat.pid)

    def status(self) -> dict[str, object]:
        """Return the gate's section of ``status``."""
        stats, config = self.tables.stats.get(0) or abi.GateStats(), self.tables.config.get(0) or abi.GateConfig()
        return {
            "enforcing": bool(config.enforce),
            "kernel": {
                "programs": len(self._attached.programs),
                "misses": sum(self._attached.recursion_misses().values()),
                "drops": int(stats.events_lost),
                "strict": bool(config.strict),
                "pinned": self._attached.pinned is not None and self._attached.pinned.exists(),
                **self._protection.status(),
                "protection_gap": self._gap,
            },
        }

    async def watch(self) -> None:
        """Periodically read the events that wake nobody, and restart the anchor if it is gone."""
        pins = self._attached.pinned
        while True:
            await tick(WATCH_S)
            await self._events.catch_up()
            self._register_revoker()
            if pins is not None and not os.access(pins, os.F_OK):
                log.critical("%s is gone; mount bpffs again, and restart enforcerd", pins)
                pins = None
            try:  # not stat(2): it may ask the server of that file, which is this very loop
                os.readlink(f"/proc/{self._upcall.anchor_pid}/exe")  # noqa: PTH115, a Path costs more
            except OSError:
                log.error("the upcall anchor is gone; starting another")
                with contextlib.suppress(EnforcerError, OSError):
                    await self._upcall.start_anchor()
                    await self._register_anchor()

    async def _register_anchor(self) -> None:
        pid, inode, device = await asyncio.to_thread(self._upcall.anchor_identity)
        self.tables.configure(anchor_pid=pid, anchor_ino=inode, anchor_dev=device)
        self.tables.register_process(abi.ANCHOR, pid)


@contextlib.asynccontextmanager
async def open_gate(pins: Path | None, run_dir: Path, *, protect: bool) -> AsyncIterator[Gate]:
    """Load the programs, or take over those that are pinned at ``pins``. What is pinned stays in force at the end.

    Raises KernelError, StalePins.
    """
    attached = await asyncio.to_thread(program.load, program.object_path(), pins, used_numbers(run_dir))
    with contextlib.ExitStack() as stack:
        stack.callback(_release_gate, attached)
        if pins is not None:  # an umount that propagates, or one of /sys, passes no hook and would take all pins along
            stack.callback(os.close, os.open(pins, os.O_PATH | os.O_CLOEXEC))
        tables = Tables(attached.maps)
        upcall = UpcallServer(run_dir / abi.UPCALL, partial(must_wait, tables.asks))
        stack.callback(upcall.close)
        events = EventStream(attached.maps["events"])
        stack.callback(events.close)
        tables.register_process(abi.DAEMON, os.getpid())
        clear_anchor = partial(tables.configure, anchor_pid=0, anchor_ino=0, anchor_dev=0)
        clear_anchor()  # the number of a mount that has ended may soon be another filesystem's
        stack.callback(clear_anchor)
        yield Gate(attached, tables, upcall, events, run_dir, protect=protect)


def _release_gate(attached: AttachedGate) -> None:
    if attached.pinned is None:
        attached.detach()
        log.info("stopped: the gate is gone, nothing is refused any more")
    else:
        log.info(
            "stopped: the gate stays in force and refuses guarded devices until enforcerd runs again "
            "(enforcerd --detach ends it)"
        )
