# SPDX-License-Identifier: GPL-2.0-or-later
"""All runs of this node: which callers share one, and when its steps are undone.

What a run has done stays as long as somebody may need it: a caller that waits, a mount that is under way, or the
filesystem itself. Without ``undo_after_use``, it stays after that, too. The list of what is to be undone is also in a
file of the run directory, for the next daemon of this boot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from enforcer.daemon.prepare import logins, sessions, state_file
from enforcer.daemon.prepare.commands import CommandRunner
from enforcer.daemon.prepare.run import PreparationRun, Undo
from enforcer.daemon.prepare.state_file import SavedRun
from enforcer.daemon.prepare.step_commands import SESSION, StepCommands
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum

log = logging.getLogger(__name__)
UNUSED_S = 300.0  # for what took longer than its callers could wait: who tries again finds it ready
_MOUNT_S = 10.0  # within which a mount that was permitted has begun, or it has failed
_CLOSED_S = 1.0  # within which the kernel has closed the device of a mount that failed
_CLOSE_S = 10.0

Notice = Callable[[str, str, Mapping[str, object]], None]


@dataclass(eq=False)
class SharedRun:
    """One run, with the callers and mounts that need it."""

    rule: str
    description: str  # the mount, for people
    run: PreparationRun
    undo_after_use: bool
    task: asyncio.Task[None] | None = None  # None: of an earlier daemon
    callers: set[object] = field(default_factory=set)
    until_mounted: set[object] = field(default_factory=set)  # callers who only keep it for somebody else's mount
    devices: dict[DevNum, object] = field(default_factory=dict)  # mounted (None), or about to be by this caller
    mounted: bool = False  # once, at least
    finished: bool = False  # it was stopped, or what it did is being taken back

    @property
    def ready(self) -> bool:
        """True if all steps are done."""
        return not self.run.failure and (self.task is None or self.task.done())

    def can_be_joined(self, rule: str, needs: Sequence[str], *, undo_after_use: bool) -> bool:
        """Return True if one more caller can join this run."""
        same = (rule, tuple(needs), undo_after_use) == (self.rule, self.run.needs, self.undo_after_use)
        return same and not (self.devices and self.mounted) and not (self.finished or self.run.failure)


class PreparationRuns:
    """Registry of this node's runs.

    ``notice(kind, message, facts)`` writes to the audit log. ``in_use`` returns True if a device is mounted or open.
    """

    def __init__(
        self, run_dir: Path, notice: Notice, in_use: Callable[[DevNum], bool], commands: CommandRunner
    ) -> None:
        self._file, self._notice, self._in_use = run_dir / state_file.FILE, notice, in_use
        self._late = LateWrites()
        self._commands = commands
        self._all: dict[SharedRun, None] = {}  # in the order in which they began
        self._undoing = set[asyncio.Task[None]]()
        self._mount_timers: dict[object, asyncio.TimerHandle] = {}  # for what came of the mount of a caller
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    # -- callers -----------------------------------------------------------------------------------------------------

    def join(
        self, caller: object, rule: str, description: str, steps: Sequence[StepCommands], *, undo_after_use: bool
    ) -> SharedRun:
        """Add a caller to the run for these steps, and return that run. The first caller starts it."""
        needs = [step.brings for step in steps]
        found = next(
            (each for each in self._all if each.can_be_joined(rule, needs, undo_after_use=undo_after_use)), None
        )
        if found is None:
            run = PreparationRun(steps, self._commands, self)
            found = SharedRun(rule, description, run, undo_after_use)
            self._all[found] = None
            found.task = asyncio.create_task(run.execute())
            found.task.add_done_callback(lambda _: self._on_run_done(found))
        self._cancel_mount_check(caller)
        found.callers.add(caller)
        return found

    def join_ready(self, caller: object, other: object) -> bool:
        """Join the finished runs that another caller has, and return True if there is one."""
        found = [each for each in self._runs_of(other) if each.ready and not each.finished]
        for each in found:
            each.callers.add(caller)
        return bool(found)

    def is_step_unit(self, unit: str) -> bool:
        """True for the unit of a caller that works for a run: it must not wait for that run."""
        return any(unit in each.run.units for each in self._all if each.task is not None and not each.task.done())

    def leave(self, caller: object) -> None:
        """Remove a caller that was refused, or has given up."""
        for each in self._runs_of(caller):
            each.callers.discard(caller)
            self._undo_if_unneeded(each)

    def on_permit(self, caller: object, dev: DevNum) -> None:
        """Record that the caller's mount starts now. ``on_mount_done`` reports its result."""
        for each in self._runs_of(caller):
            each.devices.setdefault(dev, caller)  # if this daemon ends now, the next one has to check there
        self.on_changed()
        self._schedule_mount_check(caller, dev, _MOUNT_S)

    def on_mount_done(self, caller: object, dev: DevNum, *, failed: bool) -> None:
        """Record the end of a mount call, successful or not."""
        if failed and self._in_use(dev):
            # It is still being closed, or somebody else has it mounted.
            self._schedule_mount_check(caller, dev, _CLOSED_S)
        else:
            self._finish_mount(caller, None if failed else dev)

    def on_deviceless_mount(self, caller: object) -> None:
        """Record the mount of a filesystem without a device.

        The kernel does not report when a filesystem without a device is gone, so what was done for it stays.
        """
        for each in self._runs_of(caller):
            each.callers.discard(caller)
            if each.ready and not each.devices:
                each.run.undos.clear()
            self._undo_if_unneeded(each)

    def _runs_of(self, caller: object) -> list[SharedRun]:
        return [each for each in self._all if caller in each.callers]

    def _schedule_mount_check(self, caller: object, dev: DevNum, after_s: float) -> None:
        self._cancel_mount_check(caller)
        if self._runs_of(caller):
            self._mount_timers[caller] = asyncio.get_running_loop().call_later(
                after_s, self._on_mount_timeout, caller, dev
            )

    def _cancel_mount_check(self, caller: object) -> None:
        if timer := self._mount_timers.pop(caller, None):
            timer.cancel()

    def _on_mount_timeout(self, caller: object, dev: DevNum) -> None:
        """Handle a mount whose result was not reported in time.

        A journal may be replayed for minutes, and nothing is undone under it.
        """
        if self._in_use(dev):
            self._schedule_mount_check(caller, dev, _MOUNT_S)
        else:
            self._finish_mount(caller, None)

    def _finish_mount(self, caller: object, mounted: DevNum | None) -> None:
        self._cancel_mount_check(caller)
        for each in self._runs_of(caller):
            each.callers.discard(caller)
            each.devices = {
                dev: mounting_caller for dev, mounting_caller in each.devices.items() if mounting_caller != caller
            }
            if mounted is not None:
                each.devices[mounted], each.mounted = None, True
                each.callers -= each.until_mounted
                if not each.undo_after_use:
                    each.run.undos.clear()
            self._undo_if_unneeded(each)
        self.on_changed()

    def on_unmounted(self, dev: DevNum) -> None:
        """Record that the last mount of a filesystem has ended."""
        for each in [each for each in self._all if dev in each.devices]:
            del each.devices[dev]
            self._undo_if_unneeded(each)

    def stop(self, caller: object) -> None:
        """Remove a caller. If it was the last one, stop its run now and undo the steps."""
        for each in self._runs_of(caller):
            each.callers.discard(caller)
            if not each.callers and self._is_running(each):
                self._cancel(each)
            else:
                self._undo_if_unneeded(each)

    # -- taking back -------------------------------------------------------------------------------------------------

    @staticmethod
    def _is_running(prepared: SharedRun) -> bool:
        """True while the steps run. False if it is already undoing them, which nothing may cancel."""
        return prepared.task is not None and not prepared.task.done() and not prepared.run.failure

    @staticmethod
    def _cancel(prepared: SharedRun) -> None:
        prepared.finished = True
        if prepared.task is not None:
            prepared.task.cancel()

    def _on_run_done(self, prepared: SharedRun) -> None:
        """Report the result of a run whose steps are all done, or all undone."""
        run = prepared.run
        facts = {"rule": prepared.rule, "steps": [str(step) for step in run.steps]}
        for warning in () if run.failure else run.warnings:
            log.warning("the mount of %s goes on, but there is %s", prepared.description, warning)
            self._notice(
                "prepare", f"warning: the mount of {prepared.description} goes on, but there is {warning}", facts
            )
        if run.failure:
            self._notice("prepare", f"{prepared.description} could not be prepared: {run.failure}", facts)
            if not run.undos:  # else this daemon ends, and the next one goes on with it
                self._forget(prepared)
        elif run.undos:
            self._notice("prepare", f"{prepared.description} was prepared", facts)
            if not prepared.callers:
                asyncio.get_running_loop().call_later(UNUSED_S, self._undo_if_unneeded, prepared)
        elif not prepared.callers:
            self._forget(prepared)

    def _undo_if_unneeded(self, prepared: SharedRun) -> None:
        """Undo a run that nobody needs."""
        if prepared.finished or prepared.callers or prepared.devices or not prepared.ready:
            return
        prepared.finished = True
        task = asyncio.create_task(self._roll_back(prepared))
        self._undoing.add(task)
        task.add_done_callback(self._undoing.discard)

    async def _roll_back(self, prepared: SharedRun) -> None:
        facts = {"rule": prepared.rule, "steps": [str(undo) for undo in reversed(prepared.run.undos)]}
        left = await prepared.run.roll_back()
        if left:
            message = f"what was prepared for {prepared.description} could not be taken back: {'; '.join(left)}"
            self._notice("prepare", message, facts)
        elif facts["steps"]:
            self._notice("prepare", f"what was prepared for {prepared.description} was taken back", facts)
        self._forget(prepared)

    def _forget(self, prepared: SharedRun) -> None:
        prepared.finished = True
        self._all.pop(prepared, None)
        self.on_changed()

    # -- what runs need of each other --------------------------------------------------------------------------------

    def lock_for(self, brings: str) -> asyncio.Lock:
        """Return the lock of the one run that provides this, or undoes it."""
        return self._locks.setdefault(brings, asyncio.Lock())

    def has_provided(self, run: PreparationRun, brings: str) -> bool:
        """Return True if another run has provided this for a mounted filesystem."""
        return any(each.devices and each.ready for each in self._runs_needing(run, brings))

    def disk_in_use(self, undo: Undo) -> str:
        """Return the name of a disk in use that the undo would take away, or "".

        Somebody may use another disk of the session, without any rule.
        """
        if not undo.brings.startswith(SESSION):
            return ""
        top_devices = sessions.top_devices(undo.brings.removeprefix(SESSION), logins.portal_in(undo.command))
        return next((name for name, dev in top_devices if self._in_use(dev)), "")

    def take_over(self, run: PreparationRun, undo: Undo) -> bool:
        """Hand the undo over to another run that needs its subject. False if none does."""
        for each in self._runs_needing(run, undo.brings):
            if each.undo_after_use or not each.mounted:
                each.run.add_undo(undo)
            return True
        return False

    def _runs_needing(self, run: PreparationRun, brings: str) -> list[SharedRun]:
        return [
            each
            for each in self._all
            if each.run is not run and brings in each.run.needs and not each.finished and not each.run.failure
        ]

    # -- from one daemon to the next ---------------------------------------------------------------------------------

    def restore(self) -> None:
        """Restore the runs that the previous daemon of this boot has saved."""
        found = []
        for saved in state_file.read(self._file):
            run = PreparationRun((), self._commands, self)
            run.needs, run.undos = saved.needs, list(saved.undos)
            devices: dict[DevNum, object] = {dev: None for dev in saved.devices if self._in_use(dev)}
            if devices and not saved.undo_after_use:
                run.undos.clear()
            found.append(SharedRun(saved.rule, saved.what, run, saved.undo_after_use, devices=devices, mounted=True))
        self._all.update(dict.fromkeys(found))
        for prepared in found:
            self._undo_if_unneeded(prepared)

    async def close(self) -> None:
        """Stop all runs, and undo their steps. What takes too long is left to the next daemon."""
        for timer in self._mount_timers.values():
            timer.cancel()
        running = {each.task for each in self._all if each.task is not None and not each.task.done()}
        for each in list(self._all):
            if self._is_running(each):
                self._cancel(each)
        if waiting := {*running, *self._undoing}:
            await asyncio.wait(waiting, timeout=_CLOSE_S)

    def on_changed(self) -> None:
        """Save the state for the next daemon."""
        saved = [
            SavedRun(x.rule, x.description, x.undo_after_use, tuple(sorted(x.devices)), x.run.needs, tuple(x.run.undos))
            for x in self._all
            if x.run.undos or x.devices
        ]
        try:
            self._late.attempt(self._file, partial(state_file.write, self._file, saved))
        except OSError as error:
            log.error("%s cannot be written (%s): the next daemon undoes no steps", self._file, error)
