# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's side of the daemon: the programs in force, their tables, and how they reach us.

The programs tell of events through a ring buffer. They ask through the upcall server, by way of its anchor: a process
that has to run as long as anybody may ask.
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
from enforcer.kernel.program import Attached
from enforcer.kernel.protection import Protection, gap, mount_of, parts_of, parts_without_unique_ids
from enforcer.kernel.tables import Tables
from enforcer.kernel.upcall import UpcallServer
from enforcer.node.files import read_beat
from enforcer.policy.rules import Implicit, Policy
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
WATCH_S = 1.0


class Answers(Protocol):
    """Whoever answers the callers that wait at the gate."""

    def asked(self, tid: int, unique: int) -> None:
        """A gate of thread ``tid`` waits: :meth:`Gate.answer` is to be called for ``unique``."""

    def interrupted(self, unique: int) -> None:
        """The caller has gone off to handle a signal."""


class Gate:
    """Made by :func:`in_force`. Nobody is answered before :meth:`serve`."""

    def __init__(
        self,
        attached: Attached,
        tables: Tables,
        upcall: UpcallServer,
        events: EventStream,
        run_dir: Path,
        *,
        protect: bool,
    ) -> None:
        self._protection, self._protect, self._run_dir = Protection(attached.maps), protect, run_dir
        self.tables = tables
        self._attached, self._upcall, self._events = attached, upcall, events
        self._gap = ""

    def answer(self, unique: int, value: bytes) -> None:
        """Send a verdict to a caller that waits."""
        self._upcall.verdict(unique, value)

    @property
    def adopted(self) -> bool:
        """True if the programs were in force before this daemon."""
        return self._attached.adopted

    async def serve(
        self, answers: Answers, handle: Callable[[KernelEvent], None], *, lost: Callable[[str], None]
    ) -> None:
        """Let callers ask, and hand each event to ``handle``, from now on. Raises KernelError, OSError.

        ``lost(why)`` is called if nobody can be answered any more.
        """
        gone = partial(lost, "the upcall connection was ended from outside")
        await self._upcall.start(answers.asked, answers.interrupted, gone)
        await self._point_at_anchor()
        await self._events.start(handle)

    async def enforce(self, policy: Policy) -> None:
        """From now on refusals count. Raises EnforcerError if the gate does not answer as it is told."""
        self.tables.configure(enforce=1, strict=0, unknown_allow=int(policy.defaults.unknown is Implicit.PERMIT))
        await asyncio.to_thread(self._cover)
        await probe.drive(self._attached.programs)

    def _cover(self) -> None:
        """Protect what this kernel can protect. A gate that ends with this process is a trial, and is left out."""
        self._gap = gap(program.object_path())
        if self._gap:
            log.warning("%s", self._gap)
        pins = self._attached.pinned if self._protect else None
        if pins is None:
            self._protection.cover([])
        elif self._gap:
            self._protection.cover([*parts_without_unique_ids(pins)])
        else:
            self._protection.cover([*parts_of(pins), mount_of(self._run_dir / abi.UPCALL / abi.SERVED)])

    def _introduce_revoker(self) -> None:
        """It has no way to the tables itself."""
        beat = read_beat(self._run_dir)
        if beat is not None and not beat.silent(boot_ns()):
            with contextlib.suppress(ProcessLookupError):
                self.tables.introduce(abi.REVOKER, beat.pid)

    def status(self) -> dict[str, object]:
        """For the verb ``status``."""
        stats, config = self.tables.stats.get(0) or abi.Stats(), self.tables.config.get(0) or abi.Config()
        return {
            "enforcing": bool(config.enforce),
            "kernel": {
                "programs": len(self._attached.programs),
                "misses": sum(self._attached.misses().values()),
                "drops": int(stats.events_lost),
                "strict": bool(config.strict),
                "pinned": self._attached.pinned is not None and self._attached.pinned.exists(),
                **self._protection.status(),
                "protection_gap": self._gap,
            },
        }

    async def watch(self) -> None:
        """For ever: read the events that wake nobody, and start the anchor anew if it is gone."""
        pins = self._attached.pinned
        while True:
            await tick(WATCH_S)
            await self._events.catch_up()
            self._introduce_revoker()
            if pins is not None and not os.access(pins, os.F_OK):
                log.critical("%s is gone; mount bpffs again, and restart enforcerd", pins)
                pins = None
            try:  # not stat(2): it may ask the server of that file, which is this very loop
                os.readlink(f"/proc/{self._upcall.anchor_pid}/exe")  # noqa: PTH115, a Path costs more
            except OSError:
                log.error("the upcall anchor is gone; starting another")
                with contextlib.suppress(EnforcerError, OSError):
                    await self._upcall.start_anchor()
                    await self._point_at_anchor()

    async def _point_at_anchor(self) -> None:
        pid, inode, device = await asyncio.to_thread(self._upcall.identity)
        self.tables.configure(anchor_pid=pid, anchor_ino=inode, anchor_dev=device)
        self.tables.introduce(abi.ANCHOR, pid)


@contextlib.asynccontextmanager
async def in_force(pins: Path | None, run_dir: Path, *, protect: bool) -> AsyncIterator[Gate]:
    """Load the programs, or take over those that are pinned at ``pins``. What is pinned stays in force at the end.

    Raises KernelError, StalePins.
    """
    attached = await asyncio.to_thread(program.load, program.object_path(), pins, used_numbers(run_dir))
    with contextlib.ExitStack() as stack:
        stack.callback(_let_go, attached)
        if pins is not None:  # an umount that propagates, or one of /sys, passes no hook and would take all pins along
            stack.callback(os.close, os.open(pins, os.O_PATH | os.O_CLOEXEC))
        tables = Tables(attached.maps)
        upcall = UpcallServer(run_dir / abi.UPCALL, partial(must_wait, tables.asks))
        stack.callback(upcall.close)
        events = EventStream(attached.maps["events"])
        stack.callback(events.close)
        tables.introduce(abi.DAEMON, os.getpid())
        nobody = partial(tables.configure, anchor_pid=0, anchor_ino=0, anchor_dev=0)
        nobody()  # the number of a mount that has ended may soon be another filesystem's
        stack.callback(nobody)
        yield Gate(attached, tables, upcall, events, run_dir, protect=protect)


def _let_go(attached: Attached) -> None:
    if attached.pinned is None:
        attached.detach()
        log.info("stopped: the gate is gone, nothing is refused any more")
    else:
        log.info(
            "stopped: the gate stays in force and refuses guarded devices until enforcerd runs again "
            "(enforcerd --detach ends it)"
        )
