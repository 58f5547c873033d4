# SPDX-License-Identifier: GPL-2.0-or-later
"""One go through the steps of a rule, for all callers that wait for the same.

A step whose work is done already is left out, and is not taken back later. If a step fails, all that was done is taken
back in reverse: what the failed step itself has done as well, for it may have done a part.

Two volumes can lie behind one iSCSI session. So nobody takes back what another run needs: it is handed over to that
one. And what one run is taking back, the other does not take for done.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from enforcer.daemon.prepare import logins
from enforcer.daemon.prepare.commands import Command, Commands, StepFailed, named
from enforcer.daemon.prepare.work import SESSION, Work, is_ours
from enforcer.linux.systemd import Systemd

log = logging.getLogger(__name__)
_PAUSE_S = 0.5  # between two tries
_LIST_S = 5.0
_UNDO_TRIES = 10  # the daemon may still have a disk open to give its lease back


@dataclass(frozen=True, slots=True)
class Undo:
    """A command that takes something back. ``sure``: the step has ended well, so there is something."""

    brings: str  # as the step's
    command: Command
    within_s: float
    sure: bool = False

    def __str__(self) -> str:
        return named(self.command, ours=is_ours(self.brings))


class Others(Protocol):
    """The other runs of this node."""

    def changed(self) -> None:
        """There is more or less to take back."""

    def turn(self, brings: str) -> asyncio.Lock:
        """Held by the one run that brings this, or takes it back."""

    def have(self, run: Run, brings: str) -> bool:
        """Whether another run has brought this for a filesystem that is mounted."""

    def still_used(self, undo: Undo) -> str:
        """The name of a disk that would be taken away from whoever uses it, or ""."""

    def take_over(self, run: Run, undo: Undo) -> bool:
        """Whether another run needs it. Then it is that one's to take back."""


class Run:
    """Begin it with :meth:`go`."""

    def __init__(self, works: Sequence[Work], commands: Commands, others: Others) -> None:
        self.works, self._commands, self._others = tuple(works), commands, others
        self.needs = tuple(work.brings for work in works)
        self.undos: list[Undo] = []  # the last one is the first to be taken back
        self.units = set[str]()  # that the steps have started, with all that these need
        self.failure = ""
        self.said = ""  # by the step that failed, for root alone
        self.warnings: list[str] = []  # of steps that did enough for the mount, but not all
        self.at, self._began_s = 0, time.monotonic()

    async def go(self) -> None:
        """Do all steps, or none of them in the end. Raises nothing; ``failure`` says why it did not work."""
        try:
            for work in self.works:
                self.at, self._began_s = self.at + 1, time.monotonic()
                async with self._others.turn(work.brings):
                    if not await self._is_done(work):
                        await self._do(work)
        except StepFailed as error:
            self.failure = f"step {self.at} of {len(self.works)} failed: {error}"
            self.said = error.said
        except asyncio.CancelledError:
            self.failure = "it was stopped"
        except Exception as error:
            self.failure = f"step {self.at} of {len(self.works)} failed: {type(error).__name__}"
            raise
        finally:
            if self.failure:
                await self.take_back()

    @property
    def where(self) -> str:
        """What is being done now, for people."""
        since_s = time.monotonic() - self._began_s
        return f"step {self.at} of {len(self.works)}, {self.works[self.at - 1]}, has run for {since_s:.0f} s"

    def owe(self, undo: Undo) -> None:
        """This has to be taken back, in its turn."""
        rest = [each for each in self.undos if (each.brings, each.command) != (undo.brings, undo.command)]
        self.undos = sorted([*rest, undo], key=lambda each: self.needs.index(each.brings))
        self._others.changed()

    async def _is_done(self, work: Work) -> bool:
        """Raises StepFailed."""
        if work.can_tell:
            return await work.is_done(self._commands)
        return bool(work.undo) and self._others.have(self, work.brings)

    async def _do(self, work: Work) -> None:
        """Do one step, and note how to take it back. Raises StepFailed."""
        if work.login:
            await self._log_in(work, work.login)
            return
        undo = Undo(work.brings, work.undo, work.within_s)
        if work.undo:
            self.owe(undo)
        if work.unit:
            self.units |= await asyncio.to_thread(_started_with, work.unit)
        await self._try(work)
        if work.undo:
            self.owe(replace(undo, sure=True))

    async def _log_in(self, work: Work, login: logins.Login) -> None:
        """Log in, and owe a logout for each portal that had no session. Raises StepFailed."""
        before = list(self.undos)

        def made(logout: Command, maybe: bool) -> None:
            undo = Undo(work.brings, logout, work.within_s, sure=True)
            if maybe:
                self.owe(undo)
            elif undo not in before:
                self.undos.remove(undo)
                self._others.changed()

        last = self.needs[self.at : self.at + 1] != (work.brings,)
        self.warnings += await login.go(self._commands, work.within_s, made, last=last)

    async def _try(self, work: Work) -> None:
        """Raises StepFailed."""
        end_s = time.monotonic() + work.within_s
        while True:
            try:
                await self._commands.call(work.do, max(0.1, end_s - time.monotonic()), ours=is_ours(work.brings))
                return
            except StepFailed:
                if not work.again or time.monotonic() + _PAUSE_S > end_s:
                    raise
            await asyncio.sleep(_PAUSE_S)

    async def take_back(self) -> list[str]:
        """Undo in reverse; what could not be undone is returned, as sentences. No failure keeps the rest from it."""
        left = []
        while self.undos:
            undo = self.undos[-1]
            async with self._others.turn(undo.brings):
                if trouble := await self._undo(undo):
                    left.append(trouble)
            self.undos.remove(undo)
            self._others.changed()
        return left

    async def _undo(self, undo: Undo) -> str:
        """Why it cannot be undone, and how to do it by hand; or ""."""
        for rest in reversed(range(_UNDO_TRIES if undo.sure else 1)):
            if self._others.take_over(self, undo):
                return ""
            try:
                if disk := self._others.still_used(undo):
                    raise StepFailed(f"{disk} is still in use")
                gone = (logins.NOT_FOUND,) if undo.brings.startswith(SESSION) else ()
                await self._commands.call(undo.command, undo.within_s, fine=gone, ours=is_ours(undo.brings))
                return ""
            except StepFailed as error:
                if not rest:
                    return f"{error}; by hand: {undo}" if undo.sure else ""
            await asyncio.sleep(_PAUSE_S)
        return ""


def _started_with(unit: str) -> set[str]:
    """Return the unit, and those that systemd starts for it: their mounts must not wait for this very run."""
    try:
        with contextlib.closing(Systemd(_LIST_S)) as systemd:
            return systemd.started_with(unit)
    except OSError as error:
        log.warning("systemd does not report which units %s needs: %s", unit, error)
        return {unit}
