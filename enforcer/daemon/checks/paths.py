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
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.request_clock import wait_s
from enforcer.node import lingering
from enforcer.storage.commands import inquiry
from enforcer.storage.commands.inquiry import DiskPath
from enforcer.storage.commands.transient_errors import is_transient
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
IDENTITY = "identity"  # as the veto in the audit log
FIRST_ANSWER_S = 15.0  # where no caller waits
OTHERS_S = 1.0  # for the other paths, after the first answer; the request goes on without them
EVERY_S = 0.5
GRANT_S = 30.0  # a silent path is watched for so long although nothing is held: the grant may be under way
MAX_PATHS_PER_ROUND = 64  # paths that one round asks


@dataclass(frozen=True, slots=True)
class _PathAnswer:
    """The answer of one path. All fields are empty if it confirms its LUN, or cannot be asked."""

    other_lun: str = ""  # the LUN that it leads to instead
    failure: str = ""  # why it has not answered
    transient: bool = False  # that will pass


@dataclass(frozen=True, slots=True)
class _PathQuery:
    answer: asyncio.Task[_PathAnswer]
    since_s: float = field(default_factory=time.monotonic)


class PathChecks:
    """Checks that paths lead to the right LUN.

    All methods run on the daemon's loop. At most one query is pending for each path.
    """

    def __init__(
        self,
        devices: Devices,
        disks: DiskAccess,
        notice: Callable[[str, str], None],
        *,
        killed: Collection[int],
    ) -> None:
        """Set up the checks.

        ``notice`` writes to the audit log. ``killed`` lists earlier daemons that may still have commands in flight.
        """
        self._devices, self._disks = devices, disks
        self._queries: dict[DiskPath, _PathQuery] = {}
        self._due: dict[DiskPath, float] = {}  # to be asked when they run -> since when
        self._changed: set[str] = set()  # LUNs whose paths become due, if they are held
        self._wrong: dict[DiskPath, str] = {}  # until they confirm their LUN, or are gone -> the sentence
        self._wake = asyncio.Event()  # set whenever one of these three may have grown
        self._notice = notice
        self._killed = killed

    async def check(self, device: Device, within_s: float) -> Denied | None:
        """Query the paths of a device, and return a denial if it must get no new lease now."""
        luns = {r.lun for r in device.resources if r.path[-1:] != (CHANGE,)}  # nothing is written under such a lease
        end_s = time.monotonic() + min(max(within_s, OTHERS_S), wait_s(FIRST_ANSWER_S))
        if denied := await self._check_killed_daemons(luns):
            return denied
        asked = {lun: {path: self._start_query(path) for path in self._paths(lun)} for lun in sorted(luns)}
        for lun, questions in asked.items():
            await _wait_for_answers(questions.values(), end_s)
            while _should_retry(questions.values()) and time.monotonic() + EVERY_S < end_s:
                await asyncio.sleep(EVERY_S)
                questions.update({path: self._start_query(path) for path in questions})
                await _wait_for_answers(questions.values(), end_s)
            if wrong := [path for path in questions if path in self._wrong]:
                return Denied(LeaseStatus.UNKNOWN, self._wrong[wrong[0]], (), inquiry.rescan_command(wrong), IDENTITY)
            silent = {path: reason for path, question in questions.items() if (reason := _failure_of(question))}
            self._due.update(dict.fromkeys(silent, time.monotonic()))
            self._wake.set()
            if silent and len(silent) == len(questions):
                reason = "; ".join(f"{path.name}: {reason}" for path, reason in islice(silent.items(), 4))
                return Denied(LeaseStatus.UNKNOWN, f"no path confirms {lun} ({reason})", (), "repair a path", IDENTITY)
        return None

    def schedule_recheck(self, devices: Iterable[DevNum]) -> None:
        """Have all paths of these devices asked soon, if something of their LUNs is held."""
        known = filter(None, map(self._devices.known.get, devices))
        self._changed.update(r.lun for each in known for r in each.device.resources)
        self._wake.set()

    def warnings(self) -> list[str]:
        """Name each path that leads to another LUN, for ``status`` and ``who``."""
        return [message for _, message in self.wrong_paths()]

    def wrong_paths(self) -> list[tuple[str, str]]:
        """List the warnings about wrong paths, each with the name of its path."""
        return [
            (x.disk.name, f"{x.disk.name}: {message}: {inquiry.rescan_command([x])}")
            for x, message in self._wrong.items()
        ]

    def wrong_paths_with_luns(self) -> list[tuple[str, tuple[str, ...], str]]:
        """List the warnings about wrong paths, each with its path and the LUNs that it is known as."""
        known = (self._devices.known.get(path.dev) for path in self._wrong)
        luns = (tuple(r.lun for r in each.device.resources) if each else () for each in known)
        return [(name, own, message) for (name, message), own in zip(self.wrong_paths(), luns, strict=True)]

    async def run(self) -> None:
        """Query the paths that have returned, forever."""
        while True:
            if not (self._due or self._wrong or self._changed):
                self._wake.clear()
                await self._wake.wait()
            await tick(EVERY_S)
            try:
                await self.run_once()
            except Exception:
                log.exception("asking paths for their LUNs failed; retrying")

    async def run_once(self) -> None:
        """Start the queries of one round."""
        if not (self._due or self._wrong or self._changed):
            return
        held, old_s = {resource.lun for resource in self._devices.table.leases}, time.monotonic() - GRANT_S
        self._changed &= held
        for lun in list(islice(self._changed, MAX_PATHS_PER_ROUND // 4)):
            self._changed.remove(lun)
            self._due.update(dict.fromkeys(self._paths(lun), time.monotonic()))
        for path, since_s in list(self._due.items()):
            if since_s < old_s and held.isdisjoint(self._luns(path)):
                del self._due[path]
        watched = [path for path in {**self._due, **self._wrong} if path not in self._queries]
        running, gone = await asyncio.to_thread(_running_and_gone, watched)
        for path in gone:
            self._due.pop(path, None)
            self._wrong.pop(path, None)
        for path in running[:MAX_PATHS_PER_ROUND]:
            self._start_query(path)
            if path in self._wrong:
                self._wrong[path] = self._wrong.pop(path)  # at the end: the others come first

    def _luns(self, path: DiskPath) -> set[str]:
        known = self._devices.known.get(path.dev)
        return {r.lun for r in known.device.resources} if known is not None else set()

    def _paths(self, lun: str) -> list[DiskPath]:
        disks = (device for device in self._devices.catalogue.non_volumes_on(lun) if not device.below)
        return [path for disk in disks for path in inquiry.paths_of(self._disks.root, disk.dev)]

    async def _check_killed_daemons(self, luns: set[str]) -> Denied | None:
        """Return a denial if a killed daemon still has a command on one of these LUNs.

        A command of a killed daemon may reach the LUN at any time, and undo what this one has done.
        """
        for pid in self._killed:
            waits_in = await asyncio.to_thread(lingering.busy_disks, pid)
            for known in filter(None, map(self._devices.known.get, waits_in)):
                if not luns.isdisjoint(r.lun for r in known.device.resources):
                    reason = f"an enforcerd that has ended (pid {pid}) still has a command on {known.device.name}"
                    return Denied(LeaseStatus.UNKNOWN, reason, remedy="bring a path back, or let the map fail its I/O")
        return None

    def _start_query(self, path: DiskPath) -> _PathQuery:
        if path not in self._queries:
            self._queries[path] = _PathQuery(asyncio.create_task(self._query(path)))
        return self._queries[path]

    async def _query(self, path: DiskPath) -> _PathAnswer:
        since_s = self._due.pop(path, None)
        try:
            names = await asyncio.to_thread(inquiry.query_names, self._disks, path)
            answer = await self._compare(path, names) if names is not None else _PathAnswer()
        except (OSError, EnforcerError) as error:
            answer = _PathAnswer(failure=getattr(error, "strerror", None) or str(error), transient=is_transient(error))
            if since_s is not None:
                self._due.setdefault(path, since_s)  # at the end: the others come first
        finally:
            del self._queries[path]
            self._wake.set()
        if answer == _PathAnswer():
            self._wrong.pop(path, None)
        return answer

    async def _compare(self, path: DiskPath, names: tuple[str, ...]) -> _PathAnswer:
        before = self._luns(path)
        if not names:  # as ever, if the kernel has found none either
            unnamed = await asyncio.to_thread(inquiry.is_unnamed, path)
            return _PathAnswer(failure="" if unnamed else "it has no name any more")
        if names[0] not in self._names(path):
            await self._devices.scanner.scan([path.dev])  # a rescan may have informed the kernel already
            if names[0] in self._names(path) and before.isdisjoint(self._luns(path)):
                self._wrong.pop(path, None)
                return _PathAnswer(failure=f"it is a path of {names[0]} now")
        known = self._names(path)
        if not known:
            return _PathAnswer(failure="it has gone, or this node cannot tell its name")
        if names[0] in known:
            return _PathAnswer()
        message = f"the array has put {names[0]} behind {path.name}, which this node knows as {known[0]}"
        if path not in self._wrong:
            log.error("%s; rescan it: %s", message, inquiry.rescan_command([path]))
        self._wrong[path] = message
        if set(names).isdisjoint(known) and self._may_be_written(path):
            await self._take_offline(path, message)
        return _PathAnswer(other_lun=names[0])

    def _names(self, path: DiskPath) -> tuple[str, ...]:
        known = self._devices.known.get(path.dev)
        device = (known.scanned or known.device) if known is not None else None
        return device.aliases if device is not None and device.resources else ()

    def _may_be_written(self, path: DiskPath) -> bool:
        """Return True if programs may write through the path under a lease, and a rule enforces."""
        luns, devices = self._luns(path), self._devices
        guard_leases = [guard_lease for r, guard_lease in devices.table.leases.items() if r.lun in luns]
        used = any(device.in_use for lun in luns for device in devices.catalogue.on_lun(lun))
        # An older use writes before its lease is usable.
        if not any(used or not guard_lease.unusable for guard_lease in guard_leases):
            return False
        rules = [devices.known[device.dev].guarding for lun in luns for device in devices.catalogue.on_lun(lun)]
        return not devices.known[path.dev].device.system and any(each.guarded and not each.audit for each in rules)

    async def _take_offline(self, path: DiskPath, message: str) -> None:
        """Take a wrong SCSI path offline, and raise an alarm.

        The NVMe driver removes such a path by itself at its next scan (nvme_validate_ns, host/core.c).
        """
        if path.controller is None:
            await asyncio.to_thread((path.disk / "device/state").write_text, "offline\n")
            message = f"{message} and has leased; the path is taken offline. Check the data on both LUNs"
            log.critical("%s", message)
            self._notice("alarm", message)


def _failure_of(question: _PathQuery) -> str:
    return question.answer.result().failure if question.answer.done() else "no answer"


def _should_retry(questions: Collection[_PathQuery]) -> bool:
    """Return True if no path has answered, and one has failed with a transient error."""
    answers = (each.answer.result() for each in questions if each.answer.done())
    return all(map(_failure_of, questions)) and any(answer.transient for answer in answers)


async def _wait_for_answers(questions: Collection[_PathQuery], end_s: float) -> None:
    """Wait for the first answer, and a moment for the others.

    A path that was slow before this call is not waited for.
    """
    recent = [each.answer for each in questions if each.since_s > time.monotonic() - OTHERS_S]
    while all(map(_failure_of, questions)):
        waiting = [each.answer for each in questions if not each.answer.done()]
        if not waiting or time.monotonic() >= end_s:
            return
        await asyncio.wait(waiting, timeout=end_s - time.monotonic(), return_when=asyncio.FIRST_COMPLETED)
    if waiting := [answer for answer in recent if not answer.done()]:
        await asyncio.wait(waiting, timeout=OTHERS_S)


def _running_and_gone(paths: list[DiskPath]) -> tuple[list[DiskPath], list[DiskPath]]:
    """Find the paths that run, and those that are gone."""
    exists = {path: path.exists() for path in paths}
    return [path for path in paths if exists[path] and path.is_running()], [path for path in paths if not exists[path]]
