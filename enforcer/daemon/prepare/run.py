# SPDX-License-Identifier: GPL-2.0-or-later
"""One run of the steps of a rule, for all callers that wait for the same.

A step whose work is already done is skipped, and is not undone later. If a step fails, all that was done is undone in
reverse. That includes the failed step, because it may have done a part.

Two volumes can lie behind one iSCSI session. So no run undoes what another one needs: that is handed over to the other
run. And what one run is undoing, the other does not consider done.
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
from enforcer.daemon.prepare.commands import Argv, CommandRunner, StepFailed, safe_command_name
from enforcer.daemon.prepare.step_commands import SESSION, StepCommands, is_ours
from enforcer.linux.systemd import SystemdBus

log = logging.getLogger(__name__)
_PAUSE_S = 0.5  # between two tries
_LIST_S = 5.0
_UNDO_TRIES = 10  # the daemon may still have a disk open to release its lease


@dataclass(frozen=True, slots=True)
class Undo:
    """A command that undoes a step. ``sure`` means that the step succeeded, so there is something to undo."""

    brings: str  # as the step's
    command: Argv
    within_s: float
    sure: bool = False

    def __str__(self) -> str:
        return safe_command_name(self.command, ours=is_ours(self.brings))


class OtherRuns(Protocol):
    """The other runs of this node."""

    def on_changed(self) -> None:
        """Handle a change of what has to be undone."""

    def lock_for(self, brings: str) -> asyncio.Lock:
        """Return the lock of the one run that provides this, or undoes it."""

    def has_provided(self, run: PreparationRun, brings: str) -> bool:
        """Return True if another run has provided this for a mounted filesystem."""

    def disk_in_use(self, undo: Undo) -> str:
        """Return the name of a disk in use that the undo would take away, or ""."""

    def take_over(self, run: PreparationRun, undo: Undo) -> bool:
        """Hand the undo over to another run that needs its subject. False if none does."""


class PreparationRun:
    """One run of a rule's steps. Start it with :meth:`execute`."""

    def __init__(self, steps: Sequence[StepCommands], commands: CommandRunner, others: OtherRuns) -> None:
        self.steps, self._commands, self._others = tuple(steps), commands, others
        self.needs = tuple(step.brings for step in steps)
        self.undos: list[Undo] = []  # the last one is the first to be taken back
        self.units = set[str]()  # that the steps have started, with all that these need
        self.failure = ""
        self.output_tail = ""  # by the step that failed, for root alone
        self.warnings: list[str] = []  # of steps that did enough for the mount, but not all
        self.step_number, self._began_s = 0, time.monotonic()

    async def execute(self) -> None:
        """Run all steps, or undo them all after a failure.

        It raises nothing; ``failure`` has the reason.
        """
        try:
            for step in self.steps:
                self.step_number, self._began_s = self.step_number + 1, time.monotonic()
                async with self._others.lock_for(step.brings):
                    if not await self._is_done(step):
                        await self._run_step(step)
        except StepFailed as error:
            self.failure = f"step {self.step_number} of {len(self.steps)} failed: {error}"
            self.output_tail = error.output_tail
        except asyncio.CancelledError:
            self.failure = "it was stopped"
        except Exception as error:
            self.failure = f"step {self.step_number} of {len(self.steps)} failed: {type(error).__name__}"
            raise
        finally:
            if self.failure:
                await self.roll_back()

    @property
    def progress(self) -> str:
        """A description of the running step, for people."""
        since_s = time.monotonic() - self._began_s
        return (
            f"step {self.step_number} of {len(self.steps)}, "
            f"{self.steps[self.step_number - 1]}, has run for {since_s:.0f} s"
        )

    def add_undo(self, undo: Undo) -> None:
        """Record a command to undo later, in the order of the steps."""
        rest = [each for each in self.undos if (each.brings, each.command) != (undo.brings, undo.command)]
        self.undos = sorted([*rest, undo], key=lambda each: self.needs.index(each.brings))
        self._others.on_changed()

    async def _is_done(self, step: StepCommands) -> bool:
        """Return True if a step has nothing to do. Raises StepFailed."""
        if step.can_check_done:
            return await step.is_done(self._commands)
        return bool(step.undo) and self._others.has_provided(self, step.brings)

    async def _run_step(self, step: StepCommands) -> None:
        """Run one step, and record how to undo it. Raises StepFailed."""
        if step.login:
            await self._log_in(step, step.login)
            return
        undo = Undo(step.brings, step.undo, step.within_s)
        if step.undo:
            self.add_undo(undo)
        if step.unit:
            self.units |= await asyncio.to_thread(_started_with, step.unit)
        await self._run_with_retries(step)
        if step.undo:
            self.add_undo(replace(undo, sure=True))

    async def _log_in(self, step: StepCommands, login: logins.IscsiLogin) -> None:
        """Log in, and record a logout for each portal that had no session. Raises StepFailed."""
        before = list(self.undos)

        def on_login(logout: Argv, maybe: bool) -> None:
            undo = Undo(step.brings, logout, step.within_s, sure=True)
            if maybe:
                self.add_undo(undo)
            elif undo not in before:
                self.undos.remove(undo)
                self._others.on_changed()

        last = self.needs[self.step_number : self.step_number + 1] != (step.brings,)
        self.warnings += await login.run(self._commands, step.within_s, on_login, last=last)

    async def _run_with_retries(self, step: StepCommands) -> None:
        """Run a step's command, with retries if the step allows them. Raises StepFailed."""
        end_s = time.monotonic() + step.within_s
        while True:
            try:
                await self._commands.run_checked(step.do, max(0.1, end_s - time.monotonic()), ours=is_ours(step.brings))
                return
            except StepFailed:
                if not step.retry or time.monotonic() + _PAUSE_S > end_s:
                    raise
            await asyncio.sleep(_PAUSE_S)

    async def roll_back(self) -> list[str]:
        """Undo all steps in reverse, and return a message for each that could not be undone.

        A failure does not stop the rest.
        """
        left = []
        while self.undos:
            undo = self.undos[-1]
            async with self._others.lock_for(undo.brings):
                if problem := await self._undo(undo):
                    left.append(problem)
            self.undos.remove(undo)
            self._others.on_changed()
        return left

    async def _undo(self, undo: Undo) -> str:
        """Undo one step. Return why that failed and how to do it by hand, or ""."""
        for rest in reversed(range(_UNDO_TRIES if undo.sure else 1)):
            if self._others.take_over(self, undo):
                return ""
            try:
                if disk := self._others.disk_in_use(undo):
                    raise StepFailed(f"{disk} is still in use")
                gone = (logins.NOT_FOUND,) if undo.brings.startswith(SESSION) else ()
                await self._commands.run_checked(undo.command, undo.within_s, ok_codes=gone, ours=is_ours(undo.brings))
                return ""
            except StepFailed as error:
                if not rest:
                    return f"{error}; by hand: {undo}" if undo.sure else ""
            await asyncio.sleep(_PAUSE_S)
        return ""


def _started_with(unit: str) -> set[str]:
    """Return the unit, and those that systemd starts for it: their mounts must not wait for this very run."""
    try:
        with contextlib.closing(SystemdBus(_LIST_S)) as systemd:
            return systemd.units_pulled_in(unit)
    except OSError as error:
        log.warning("systemd does not report which units %s needs: %s", unit, error)
        return {unit}
