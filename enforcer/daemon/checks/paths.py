# SPDX-License-Identifier: GPL-2.0-or-later
"""Before a new lease, the LUN itself must confirm the name under which it is leased.

All paths are asked at once. One matching answer is enough, and any other name refuses. A path that is silent is asked
when it returns, and so are all paths of a leased LUN whenever its map changes. If such a path leads to another LUN
while the lease is live, it is taken offline: writes through it would destroy that LUN.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from itertools import islice

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import CHANGE
from enforcer.model.lease import Denied, Standing
from enforcer.model.request_clock import wait_s
from enforcer.node import lingering
from enforcer.storage.commands import inquiry
from enforcer.storage.commands.inquiry import DiskPath
from enforcer.storage.commands.not_now import passes
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
IDENTITY = "identity"  # as the veto in the audit log
FIRST_ANSWER_S = 15.0  # where no caller waits
OTHERS_S = 1.0  # for the other paths, after the first answer; the request goes on without them
EVERY_S = 0.5
GRANT_S = 30.0  # a silent path is watched for so long although nothing is held: the grant may be under way
AT_ONCE = 64  # paths that one round asks


@dataclass(frozen=True, slots=True)
class _Answer:
    """A path that confirms its LUN, or cannot be asked, has neither field."""

    other: str = ""  # the LUN that it leads to instead
    silent: str = ""  # why it has not answered
    not_now: bool = False  # that will pass


@dataclass(frozen=True, slots=True)
class _Question:
    answer: asyncio.Task[_Answer]
    since_s: float = field(default_factory=time.monotonic)


class PathChecks:
    """All methods run on the daemon's loop. One question at most waits for each path."""

    def __init__(
        self,
        devices: Devices,
        disks: DiskAccess,
        notice: Callable[[str, str], None],
        *,
        killed: Collection[int],
    ) -> None:
        """``notice`` writes to the audit log. ``killed``: earlier daemons that may still have commands under way."""
        self._devices, self._disks = devices, disks
        self._asking: dict[DiskPath, _Question] = {}
        self._due: dict[DiskPath, float] = {}  # to be asked when they run -> since when
        self._changed: set[str] = set()  # LUNs whose paths become due, if they are held
        self._wrong: dict[DiskPath, str] = {}  # until they confirm their LUN, or are gone -> the sentence
        self._work = asyncio.Event()  # set whenever one of these three may have grown
        self._notice = notice
        self._killed = killed

    async def against(self, device: Device, within_s: float) -> Denied | None:
        """Say why the device must get no new lease now."""
        luns = {r.lun for r in device.resources if r.path[-1:] != (CHANGE,)}  # nothing is written under such a lease
        end_s = time.monotonic() + min(max(within_s, OTHERS_S), wait_s(FIRST_ANSWER_S))
        if denied := await self._of_killed(luns):
            return denied
        asked = {lun: {path: self._ask(path) for path in self._paths(lun)} for lun in sorted(luns)}
        for lun, questions in asked.items():
            await _answers(questions.values(), end_s)
            while _all_wait(questions.values()) and time.monotonic() + EVERY_S < end_s:
                await asyncio.sleep(EVERY_S)
                questions.update({path: self._ask(path) for path in questions})
                await _answers(questions.values(), end_s)
            if wrong := [path for path in questions if path in self._wrong]:
                return Denied(Standing.UNKNOWN, self._wrong[wrong[0]], (), inquiry.rescan_command(wrong), IDENTITY)
            silent = {path: why for path, question in questions.items() if (why := _silence(question))}
            self._due.update(dict.fromkeys(silent, time.monotonic()))
            self._work.set()
            if silent and len(silent) == len(questions):
                why = "; ".join(f"{path.name}: {why}" for path, why in islice(silent.items(), 4))
                return Denied(Standing.UNKNOWN, f"no path confirms {lun} ({why})", (), "repair a path", IDENTITY)
        return None

    def ask_again(self, devices: Iterable[DevNum]) -> None:
        """Have all paths of these devices asked soon, if something of their LUNs is held."""
        known = filter(None, map(self._devices.known.get, devices))
        self._changed.update(r.lun for each in known for r in each.device.resources)
        self._work.set()

    def warnings(self) -> list[str]:
        """Name each path that leads to another LUN, for ``status`` and ``who``."""
        return [said for _, said in self.astray()]

    def astray(self) -> list[tuple[str, str]]:
        """List the same warnings, each after the name of its path."""
        return [
            (x.disk.name, f"{x.disk.name}: {said}: {inquiry.rescan_command([x])}") for x, said in self._wrong.items()
        ]

    def astray_luns(self) -> list[tuple[str, tuple[str, ...], str]]:
        """List the same again, each after its path and the LUNs that this node knows that path as."""
        known = (self._devices.known.get(path.dev) for path in self._wrong)
        luns = (tuple(r.lun for r in each.device.resources) if each else () for each in known)
        return [(name, own, said) for (name, said), own in zip(self.astray(), luns, strict=True)]

    async def run(self) -> None:
        """For ever: ask the paths that have returned."""
        while True:
            if not (self._due or self._wrong or self._changed):
                self._work.clear()
                await self._work.wait()
            await tick(EVERY_S)
            try:
                await self.once()
            except Exception:
                log.exception("asking paths for their LUNs failed; retrying")

    async def once(self) -> None:
        """Begin the questions of one round."""
        if not (self._due or self._wrong or self._changed):
            return
        held, old_s = {resource.lun for resource in self._devices.table.grips}, time.monotonic() - GRANT_S
        self._changed &= held
        for lun in list(islice(self._changed, AT_ONCE // 4)):
            self._changed.remove(lun)
            self._due.update(dict.fromkeys(self._paths(lun), time.monotonic()))
        for path, since_s in list(self._due.items()):
            if since_s < old_s and held.isdisjoint(self._luns(path)):
                del self._due[path]
        watched = [path for path in {**self._due, **self._wrong} if path not in self._asking]
        running, gone = await asyncio.to_thread(_sorted_out, watched)
        for path in gone:
            self._due.pop(path, None)
            self._wrong.pop(path, None)
        for path in running[:AT_ONCE]:
            self._ask(path)
            if path in self._wrong:
                self._wrong[path] = self._wrong.pop(path)  # at the end: the others have their turn first

    def _luns(self, path: DiskPath) -> set[str]:
        known = self._devices.known.get(path.dev)
        return {r.lun for r in known.device.resources} if known is not None else set()

    def _paths(self, lun: str) -> list[DiskPath]:
        disks = (device for device in self._devices.catalogue.beside_volumes(lun) if not device.below)
        return [path for disk in disks for path in inquiry.paths_of(self._disks.root, disk.dev)]

    async def _of_killed(self, luns: set[str]) -> Denied | None:
        """A command of a killed daemon may reach the LUN at any time, and undo what this one has done."""
        for pid in self._killed:
            waits_in = await asyncio.to_thread(lingering.disks, pid)
            for known in filter(None, map(self._devices.known.get, waits_in)):
                if not luns.isdisjoint(r.lun for r in known.device.resources):
                    why = f"an enforcerd that has ended (pid {pid}) still has a command on {known.device.name}"
                    return Denied(Standing.UNKNOWN, why, remedy="bring a path back, or let the map fail its I/O")
        return None

    def _ask(self, path: DiskPath) -> _Question:
        if path not in self._asking:
            self._asking[path] = _Question(asyncio.create_task(self._answer(path)))
        return self._asking[path]

    async def _answer(self, path: DiskPath) -> _Answer:
        since_s = self._due.pop(path, None)
        try:
            names = await asyncio.to_thread(inquiry.names_now, self._disks, path)
            answer = await self._compare(path, names) if names is not None else _Answer()
        except (OSError, EnforcerError) as error:
            answer = _Answer(silent=getattr(error, "strerror", None) or str(error), not_now=passes(error))
            if since_s is not None:
                self._due.setdefault(path, since_s)  # at the end: the others have their turn first
        finally:
            del self._asking[path]
            self._work.set()
        if answer == _Answer():
            self._wrong.pop(path, None)
        return answer

    async def _compare(self, path: DiskPath, names: tuple[str, ...]) -> _Answer:
        before = self._luns(path)
        if not names:  # as ever, if the kernel has found none either
            unnamed = await asyncio.to_thread(inquiry.unnamed, path)
            return _Answer(silent="" if unnamed else "it has no name any more")
        if names[0] not in self._names(path):
            await self._devices.scanner.look_at([path.dev])  # a rescan may have told the kernel already
            if names[0] in self._names(path) and before.isdisjoint(self._luns(path)):
                self._wrong.pop(path, None)
                return _Answer(silent=f"it is a path of {names[0]} now")
        known = self._names(path)
        if not known:
            return _Answer(silent="it has gone, or this node cannot tell its name")
        if names[0] in known:
            return _Answer()
        said = f"the array has put {names[0]} behind {path.name}, which this node knows as {known[0]}"
        if path not in self._wrong:
            log.error("%s; rescan it: %s", said, inquiry.rescan_command([path]))
        self._wrong[path] = said
        if set(names).isdisjoint(known) and self._may_be_written(path):
            await self._take_offline(path, said)
        return _Answer(other=names[0])

    def _names(self, path: DiskPath) -> tuple[str, ...]:
        known = self._devices.known.get(path.dev)
        device = (known.found or known.device) if known is not None else None
        return device.aliases if device is not None and device.resources else ()

    def _may_be_written(self, path: DiskPath) -> bool:
        """Tell whether programs may write through the path under a lease, and a rule enforces."""
        luns, devices = self._luns(path), self._devices
        grips = [grip for r, grip in devices.table.grips.items() if r.lun in luns]
        used = any(device.in_use for lun in luns for device in devices.catalogue.on_lun(lun))
        if not any(used or not grip.stale for grip in grips):  # an older use writes before its lease is usable
            return False
        rules = [devices.known[device.dev].guarding for lun in luns for device in devices.catalogue.on_lun(lun)]
        return not devices.known[path.dev].device.system and any(each.guarded and not each.audit for each in rules)

    async def _take_offline(self, path: DiskPath, said: str) -> None:
        """The NVMe driver removes such a path by itself at its next scan (nvme_validate_ns, host/core.c)."""
        if path.controller is None:
            await asyncio.to_thread((path.disk / "device/state").write_text, "offline\n")
            said = f"{said} and has leased; the path is taken offline. Check the data on both LUNs"
            log.critical("%s", said)
            self._notice("alarm", said)


def _silence(question: _Question) -> str:
    return question.answer.result().silent if question.answer.done() else "no answer"


def _all_wait(questions: Collection[_Question]) -> bool:
    """Tell whether no path has answered, and one has said "not now"."""
    answers = (each.answer.result() for each in questions if each.answer.done())
    return all(map(_silence, questions)) and any(answer.not_now for answer in answers)


async def _answers(questions: Collection[_Question], end_s: float) -> None:
    """Wait for the first answer, and a moment for the others. One that was slow before this call is not waited for."""
    recent = [each.answer for each in questions if each.since_s > time.monotonic() - OTHERS_S]
    while all(map(_silence, questions)):
        waiting = [each.answer for each in questions if not each.answer.done()]
        if not waiting or time.monotonic() >= end_s:
            return
        await asyncio.wait(waiting, timeout=end_s - time.monotonic(), return_when=asyncio.FIRST_COMPLETED)
    if waiting := [answer for answer in recent if not answer.done()]:
        await asyncio.wait(waiting, timeout=OTHERS_S)


def _sorted_out(paths: list[DiskPath]) -> tuple[list[DiskPath], list[DiskPath]]:
    """Find the paths that run, and those that are gone."""
    there = {path: path.exists() for path in paths}
    return [path for path in paths if there[path] and path.runs()], [path for path in paths if not there[path]]
