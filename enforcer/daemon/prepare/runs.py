# SPDX-License-Identifier: GPL-2.0-or-later
"""All runs of this node: who shares one, and when what it did is taken back.

What a run has done stays as long as somebody may need it: a caller that waits, a mount that is under way, or the
filesystem itself. Without ``undo_after_use``, it stays after that, too. The list of what is to be taken back is also in
a file of the run directory, for the next daemon of this boot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from enforcer.daemon.prepare import logins, memory, sessions
from enforcer.daemon.prepare.commands import Commands
from enforcer.daemon.prepare.memory import Kept
from enforcer.daemon.prepare.run import Run, Undo
from enforcer.daemon.prepare.work import SESSION, Work
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum

log = logging.getLogger(__name__)
UNUSED_S = 300.0  # for what took longer than its callers could wait: who tries again finds it ready
_MOUNT_S = 10.0  # within which a mount that was permitted has begun, or it has failed
_CLOSED_S = 1.0  # within which the kernel has closed the device of a mount that failed
_CLOSE_S = 10.0

Notice = Callable[[str, str, Mapping[str, object]], None]


@dataclass(eq=False)
class Prepared:
    """One run, and who needs what it did."""

    rule: str
    what: str  # the mount, for people
    run: Run
    undo_after_use: bool
    task: asyncio.Task[None] | None = None  # None: of an earlier daemon
    callers: set[object] = field(default_factory=set)
    until_mounted: set[object] = field(default_factory=set)  # callers who only keep it for somebody else's mount
    devices: dict[DevNum, object] = field(default_factory=dict)  # mounted (None), or about to be by this caller
    mounted: bool = False  # once, at least
    over: bool = False  # it was stopped, or what it did is being taken back

    @property
    def ready(self) -> bool:
        """True if all steps are done."""
        return not self.run.failure and (self.task is None or self.task.done())

    def is_for(self, rule: str, needs: Sequence[str], *, undo_after_use: bool) -> bool:
        """Whether one more caller can join it."""
        same = (rule, tuple(needs), undo_after_use) == (self.rule, self.run.needs, self.undo_after_use)
        return same and not (self.devices and self.mounted) and not (self.over or self.run.failure)


class Runs:
    """``notice(kind, sentence, facts)`` writes to the audit log; ``in_use``: whether a device is mounted or open."""

    def __init__(self, run_dir: Path, notice: Notice, in_use: Callable[[DevNum], bool], commands: Commands) -> None:
        self._file, self._notice, self._in_use = run_dir / memory.FILE, notice, in_use
        self._late = LateWrites()
        self._commands = commands
        self._all: dict[Prepared, None] = {}  # in the order in which they began
        self._undoing = set[asyncio.Task[None]]()
        self._looks: dict[object, asyncio.TimerHandle] = {}  # for what came of the mount of a caller
        self._turns = WeakValueDictionary[str, asyncio.Lock]()

    # -- callers -----------------------------------------------------------------------------------------------------

    def join(self, caller: object, rule: str, what: str, works: Sequence[Work], *, undo_after_use: bool) -> Prepared:
        """The run for these steps, with one more caller. It begins with the first."""
        needs = [work.brings for work in works]
        found = next((each for each in self._all if each.is_for(rule, needs, undo_after_use=undo_after_use)), None)
        if found is None:
            run = Run(works, self._commands, self)
            found = Prepared(rule, what, run, undo_after_use)
            self._all[found] = None
            found.task = asyncio.create_task(run.go())
            found.task.add_done_callback(lambda _: self._ended(found))
        self._look_no_more(caller)
        found.callers.add(caller)
        return found

    def join_ready(self, caller: object, other: object) -> bool:
        """Join the runs that another caller has, if their steps are done; whether there is one."""
        found = [each for each in self._of(other) if each.ready and not each.over]
        for each in found:
            each.callers.add(caller)
        return bool(found)

    def belongs(self, unit: str) -> bool:
        """True for the unit of a caller that works for a run: it must not wait for that run."""
        return any(unit in each.run.units for each in self._all if each.task is not None and not each.task.done())

    def leave(self, caller: object) -> None:
        """The caller is refused, or has given up."""
        for each in self._of(caller):
            each.callers.discard(caller)
            self._look(each)

    def permitted(self, caller: object, dev: DevNum) -> None:
        """Its mount begins now; ``mounted`` tells what came of it."""
        for each in self._of(caller):
            each.devices.setdefault(dev, caller)  # if this daemon ends now, the next one has to look there
        self.changed()
        self._look_later(caller, dev, _MOUNT_S)

    def mounted(self, caller: object, dev: DevNum, *, failed: bool) -> None:
        """The mount has ended, well or not."""
        if failed and self._in_use(dev):
            self._look_later(caller, dev, _CLOSED_S)  # it is still being closed, or somebody else has it mounted
        else:
            self._mount_over(caller, None if failed else dev)

    def mounted_unseen(self, caller: object) -> None:
        """The kernel does not tell when a filesystem without a device is gone, so what was done for it stays."""
        for each in self._of(caller):
            each.callers.discard(caller)
            if each.ready and not each.devices:
                each.run.undos.clear()
            self._look(each)

    def _of(self, caller: object) -> list[Prepared]:
        return [each for each in self._all if caller in each.callers]

    def _look_later(self, caller: object, dev: DevNum, after_s: float) -> None:
        self._look_no_more(caller)
        if self._of(caller):
            self._looks[caller] = asyncio.get_running_loop().call_later(after_s, self._not_heard, caller, dev)

    def _look_no_more(self, caller: object) -> None:
        if timer := self._looks.pop(caller, None):
            timer.cancel()

    def _not_heard(self, caller: object, dev: DevNum) -> None:
        """A journal may be replayed for minutes. Nothing is taken back under it."""
        if self._in_use(dev):
            self._look_later(caller, dev, _MOUNT_S)
        else:
            self._mount_over(caller, None)

    def _mount_over(self, caller: object, mounted: DevNum | None) -> None:
        self._look_no_more(caller)
        for each in self._of(caller):
            each.callers.discard(caller)
            each.devices = {dev: who for dev, who in each.devices.items() if who != caller}
            if mounted is not None:
                each.devices[mounted], each.mounted = None, True
                each.callers -= each.until_mounted
                if not each.undo_after_use:
                    each.run.undos.clear()
            self._look(each)
        self.changed()

    def gone(self, dev: DevNum) -> None:
        """The last mount of a filesystem has ended."""
        for each in [each for each in self._all if dev in each.devices]:
            del each.devices[dev]
            self._look(each)

    def stop(self, caller: object) -> None:
        """The caller wants it no more. If nobody else does, it ends now and what was done is taken back."""
        for each in self._of(caller):
            each.callers.discard(caller)
            if not each.callers and self._is_under_way(each):
                self._cancel(each)
            else:
                self._look(each)

    # -- taking back -------------------------------------------------------------------------------------------------

    @staticmethod
    def _is_under_way(prepared: Prepared) -> bool:
        """False if it takes back already: nothing may end that."""
        return prepared.task is not None and not prepared.task.done() and not prepared.run.failure

    @staticmethod
    def _cancel(prepared: Prepared) -> None:
        prepared.over = True
        if prepared.task is not None:
            prepared.task.cancel()

    def _ended(self, prepared: Prepared) -> None:
        """All steps are done, or none."""
        run = prepared.run
        facts = {"rule": prepared.rule, "steps": [str(work) for work in run.works]}
        for warning in () if run.failure else run.warnings:
            log.warning("the mount of %s goes on, but there is %s", prepared.what, warning)
            self._notice("prepare", f"warning: the mount of {prepared.what} goes on, but there is {warning}", facts)
        if run.failure:
            self._notice("prepare", f"{prepared.what} could not be prepared: {run.failure}", facts)
            if not run.undos:  # else this daemon ends, and the next one goes on with it
                self._forget(prepared)
        elif run.undos:
            self._notice("prepare", f"{prepared.what} was prepared", facts)
            if not prepared.callers:
                asyncio.get_running_loop().call_later(UNUSED_S, self._look, prepared)
        elif not prepared.callers:
            self._forget(prepared)

    def _look(self, prepared: Prepared) -> None:
        """Take back what nobody needs."""
        if prepared.over or prepared.callers or prepared.devices or not prepared.ready:
            return
        prepared.over = True
        task = asyncio.create_task(self._take_back(prepared))
        self._undoing.add(task)
        task.add_done_callback(self._undoing.discard)

    async def _take_back(self, prepared: Prepared) -> None:
        facts = {"rule": prepared.rule, "steps": [str(undo) for undo in reversed(prepared.run.undos)]}
        left = await prepared.run.take_back()
        if left:
            sentence = f"what was prepared for {prepared.what} could not be taken back: {'; '.join(left)}"
            self._notice("prepare", sentence, facts)
        elif facts["steps"]:
            self._notice("prepare", f"what was prepared for {prepared.what} was taken back", facts)
        self._forget(prepared)

    def _forget(self, prepared: Prepared) -> None:
        prepared.over = True
        self._all.pop(prepared, None)
        self.changed()

    # -- what runs need of each other --------------------------------------------------------------------------------

    def turn(self, brings: str) -> asyncio.Lock:
        """Held by the one run that brings this, or takes it back."""
        return self._turns.setdefault(brings, asyncio.Lock())

    def have(self, run: Run, brings: str) -> bool:
        """Whether another run has brought this for a filesystem that is mounted."""
        return any(each.devices and each.ready for each in self._needing(run, brings))

    def still_used(self, undo: Undo) -> str:
        """Somebody may use another disk of the session, without any rule."""
        if not undo.brings.startswith(SESSION):
            return ""
        there = sessions.uppermost(undo.brings.removeprefix(SESSION), logins.portal_in(undo.command))
        return next((name for name, dev in there if self._in_use(dev)), "")

    def take_over(self, run: Run, undo: Undo) -> bool:
        """Whether another run needs it. Then it is that one's to take back."""
        for each in self._needing(run, undo.brings):
            if each.undo_after_use or not each.mounted:
                each.run.owe(undo)
            return True
        return False

    def _needing(self, run: Run, brings: str) -> list[Prepared]:
        return [
            each
            for each in self._all
            if each.run is not run and brings in each.run.needs and not each.over and not each.run.failure
        ]

    # -- from one daemon to the next ---------------------------------------------------------------------------------

    def take_up(self) -> None:
        """What the last daemon of this boot has left."""
        found = []
        for kept in memory.read(self._file):
            run = Run((), self._commands, self)
            run.needs, run.undos = kept.needs, list(kept.undos)
            devices: dict[DevNum, object] = {dev: None for dev in kept.devices if self._in_use(dev)}
            if devices and not kept.undo_after_use:
                run.undos.clear()
            found.append(Prepared(kept.rule, kept.what, run, kept.undo_after_use, devices=devices, mounted=True))
        self._all.update(dict.fromkeys(found))
        for prepared in found:
            self._look(prepared)

    async def close(self) -> None:
        """Runs end; what they did is taken back. What lasts too long is left to the next daemon."""
        for timer in self._looks.values():
            timer.cancel()
        running = {each.task for each in self._all if each.task is not None and not each.task.done()}
        for each in list(self._all):
            if self._is_under_way(each):
                self._cancel(each)
        if waiting := {*running, *self._undoing}:
            await asyncio.wait(waiting, timeout=_CLOSE_S)

    def changed(self) -> None:
        """Write down what the next daemon has to know."""
        kept = [
            Kept(x.rule, x.what, x.undo_after_use, tuple(sorted(x.devices)), x.run.needs, tuple(x.run.undos))
            for x in self._all
            if x.run.undos or x.devices
        ]
        try:
            self._late.attempt(self._file, partial(memory.write, self._file, kept))
        except OSError as error:
            log.error("%s cannot be written (%s): the next daemon undoes no steps", self._file, error)
