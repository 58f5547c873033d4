# SPDX-License-Identifier: GPL-2.0-or-later
"""Judges the requests of md and ZFS, and enters the permitted devices as members of their pools.

One ioctl of ZFS names many disks. Each goes through the stages as a request of its own, so the first one decides who
has the pool, and no transaction grows with the number of disks. The others go side by side: all share one deadline.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.pool_members import Asker, PoolMember
from enforcer.daemon.leases.grant.taking import PERMIT_NS
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.stage import TOOLS, driver_of, label_of
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.requests import hidden_memory
from enforcer.daemon.requests.judge import Judge
from enforcer.daemon.requests.request import Found, Request
from enforcer.daemon.requests.stages.resolver import TABLES
from enforcer.daemon.usage.counts import running
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model import request_clock
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.side_by_side import all_answers, most_answers
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.engine import PolicyVerdict
from enforcer.storage import sources
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.pools.zfs import Command, Config, read_command
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_TOOL_NS = 600_000_000_000  # the tools prepare one disk after the other, and hand all to the driver at their end
_TRIES = 3
_OTHERS_S = 8.0  # slow labels get half of this or of the caller's time; then the request goes on without their disks
_NEW_DISKS = (Command.CREATE, Command.ADD, Command.ATTACH)
_IMPORTS = (Command.IMPORT, Command.TRYIMPORT)
_LEFT_TO_GUARD = Verdict(Effect.PERMIT, 0, Source.POLICY, "the guard judges each disk", final=False)
_UNANSWERED = Verdict(Effect.REFUSE, 0, Source.STORE, "no answer in time")


@dataclass(frozen=True, slots=True)
class _Disks:
    """The guarded disks of one ioctl. It is refused with a required one, and goes on without an optional one."""

    pool: Pool | None = None
    required: Collection[DevNum] = ()
    optional: Collection[DevNum] = ()


class PoolJudge:
    """Stands in front of ``judge``. ``record(request, verdict)`` writes to the audit log."""

    def __init__(
        self,
        judge: Judge,
        devices: Devices,
        leases: Leases,
        watch: PoolWatch,
        disks: DiskAccess,
        record: Callable[[Request, Verdict], None],
    ) -> None:
        self._judge = judge
        self._devices = devices
        self._leases = leases
        self._readings = watch.readings
        self._watch = watch
        self._disks = disks
        self._record = record

    async def judge(self, request: Request) -> Verdict:
        """Come to a verdict about any request, and note which disks a tool has got. Raises what a stage raises."""
        entry = request.entry
        if entry.op not in (Op.FILE_OPEN, Op.POOL) or request.caller.comm not in TOOLS:
            return await self._verdict(request)
        thread = entry.tid, entry.start_ns
        if AskFlag.REFUSED_BEFORE in entry.flags:
            self._watch.refused.refused_before(thread)
        verdict = _UNANSWERED
        try:
            verdict = await self._verdict(request)
            return verdict
        finally:
            if (
                entry.dev is not None
                and verdict.effect is Effect.REFUSE
                and _by_policy(request)
                and request.decision.rule
            ):
                self._watch.refused.shut_out(thread, entry.dev)
            elif entry.dev is not None and verdict.effect is Effect.REFUSE:
                self._watch.refused.refused(thread, entry.dev, request.pools, verdict)
                if _by_policy(request) and request.found.device is not None:
                    self._watch.refused.retired(thread, request.found.device)
            elif entry.dev is not None and request.found.device is not None:
                self._watch.refused.permitted(thread, request.pools, request.found.device)

    async def _verdict(self, request: Request) -> Verdict:
        driver = driver_of(request)
        if driver is None:
            return await self._judge.judge(request)
        if request.entry.dev is not None:
            return await self._member(request, request.entry.dev, driver)
        request.time_as("classify")
        request_clock.step(("the disks of its ZFS command", None))
        try:
            disks = await self._handed_to_zfs(request)
        except PermissionError:
            return hidden_memory.left_to_kernel("the disks of a ZFS command", self._disks.root)
        except (OSError, ValueError) as error:
            why = str(error) or (f"too late: {request.steps.longest()}" if request.steps else "too late")
            log.warning("request %d: cannot determine the disks of a ZFS command: %s", request.number, why)
            return _LEFT_TO_GUARD
        request.time_as("store")
        devices = list(enumerate((*disks.required, *disks.optional), 1))
        for group in (devices[:1], devices[1:]):
            parts = (self._part(request, number, dev, disks) for number, dev in group)
            for found, refusal in filter(None, await all_answers(parts)):
                request.found = found
                return refusal
        return _LEFT_TO_GUARD

    async def _member(self, request: Request, dev: DevNum, driver: PoolKind) -> Verdict:
        """Judge one device. Its label may have changed before the grant, so that is read again under the lease."""
        for _ in range(_TRIES):
            verdict = await self._judge.judge(request)
            device = request.found.device
            if verdict.effect is not Effect.PERMIT or not verdict.token or device is None:
                return verdict
            if await self._label_fits(request, device, driver):
                within_ns = _TOOL_NS if request.caller.comm in TOOLS else PERMIT_NS
                asker = Asker(request.entry.tgid, running(request.entry.tgid) or "", boot_ns() + within_ns)
                self._devices.entries.put_member(PoolMember(device, driver, request.pools, asker))
                self._leases.taking.permit_over(request.permit_number)  # the entry keeps the leases now
                self._watch.alert()
                return verdict
            request.forget_found()
        return request.refuse(Source.POLICY, "its label changes again and again", "try again")

    async def _label_fits(self, request: Request, device: Device, driver: PoolKind) -> bool:
        with contextlib.suppress(OSError):  # the stage has decided what that means
            label = await label_of(device, driver, self._readings, self._devices.table.pools)
            return self._readings.needed(device.dev, label.pools) <= request.pools
        return True

    async def _part(self, request: Request, number: int, dev: DevNum, disks: _Disks) -> tuple[Found, Verdict] | None:
        """Judge one disk of an ioctl. Returns the refusal of the whole ioctl, if this is one."""
        required = dev in disks.required
        part = replace(request, entry=replace(request.entry, dev=dev))
        part.part = number
        part.deadline_ns = request.deadline_ns
        part.steps = request.steps
        part.noticed = request.noticed
        part.waits = required
        # Without the store, only a disk that ZFS has open can pass, such as a spare. The next round ties it.
        part.joins = None if self._leases.waivers.needed() else disks.pool
        known = self._devices.known.get(dev)
        repeated = known is not None and self._devices.table.pools.admits(known.device)
        try:
            verdict = await self._member(part, dev, PoolKind.ZFS)
        finally:
            self._leases.taking.permit_over(part.permit_number)
            request.unfinished |= required and part.unfinished
            request.waited_for = request.waited_for or part.waited_for
        if verdict.effect is Effect.REFUSE and required and not (_by_policy(part) and await self._is_old(dev, disks)):
            return part.found, verdict
        if verdict.effect is not Effect.PERMIT or not repeated:
            self._record(part, part.with_step(verdict))
        return None

    async def _is_old(self, dev: DevNum, disks: _Disks) -> bool:
        """Tell whether an import can do without a disk that its pool still lists: all that a rule guards are newer."""
        known = self._devices.known
        members = [each for each in disks.required if each != dev and each in known and known[each].guarding.rule]
        if disks.pool is None or not members:
            return False
        return all(await all_answers(self._readings.is_older(dev, each, disks.pool) for each in members))

    async def _handed_to_zfs(self, request: Request) -> _Disks:
        """Raises OSError, ValueError."""
        entry = request.entry
        command = Command(entry.cmd)
        name, config = await self._disks.ask(TABLES, entry.tid, partial(read_command, entry.tid, entry.arg))
        if command in _IMPORTS:
            disks = await self._labelled(entry.tid, config.disks, config.pool)
            return _Disks(config.pool, disks, await self._labelled(entry.tid, config.auxiliary, None))
        if command not in _NEW_DISKS:
            return await self._returning(entry.tid, name)
        disks = await self._guarded(entry.tid, (*config.disks, *config.auxiliary))
        if command is Command.CREATE or not disks:
            return _Disks(None, disks)  # a new pool has no GUID yet, and the watch finds it
        return _Disks((await self._readings.imported()).get(name, Config()).pool, disks)

    async def _returning(self, tid: int, name: bytes) -> _Disks:
        """Find the closed disks that a running pool may take back."""
        config = await self._readings.whole(name)
        await request_clock.during(("the list of running pools", None), self._watch.look())
        if config.pool is None or self._watch.is_outdated(config.pool):
            return _Disks()
        closed = partial(self._labelled, tid, only_closed=True)
        disks = [*await closed(config.disks, config.pool), *await closed(config.auxiliary, None)]
        return _Disks(config.pool, optional=disks)

    async def _labelled(
        self, tid: int, paths: Iterable[bytes], pool: Pool | None, *, only_closed: bool = False
    ) -> list[DevNum]:
        """Find the disks whose label names the pool, or with None the auxiliary ones.

        A path from an earlier boot may lead to any other disk.
        """
        guarded = await self._guarded(tid, paths)
        devices = [dev for dev in guarded if not (only_closed and self._leases.uses.seems_used(dev))]
        reads = (self._readings.label(dev, PoolKind.ZFS) for dev in devices)
        others_s = request_clock.wait_s(_OTHERS_S) / 2
        # A pool can do without dead spares, and without dead disks that it has lost before.
        with request_clock.running(others_s) if only_closed or pool is None else contextlib.nullcontext():
            labels = await most_answers(reads, others_s)
        return [
            dev
            for dev, label in zip(devices, labels, strict=True)
            if not isinstance(label, OSError) and (label.auxiliary if pool is None else pool in label.pools)
        ]

    async def _guarded(self, tid: int, paths: Iterable[bytes]) -> list[DevNum]:
        """Find the guarded devices behind these paths, in an order that is the same on all nodes."""
        resolved = await self._disks.ask(TABLES, tid, lambda: {sources.resolve(tid, path) for path in paths})
        devices = await self._devices.scanner.find([dev for dev in resolved if dev is not None])
        return [each.dev for each in sorted(devices, key=lambda d: d.resources) if self._readings.is_guarded(each.dev)]


def _by_policy(request: Request) -> bool:
    """Tell whether a rule or a default refuses the device, and will do so at every try."""
    if request.judged is None or request.found.problem:
        return False
    return request.decision.action is PolicyVerdict.REFUSE
