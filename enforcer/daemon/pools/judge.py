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
from enforcer.daemon.devices.pool_members import MemberRequester, PoolMember
from enforcer.daemon.leases.grant.acquirer import PERMIT_NS
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.pools.stage import TOOLS, driver_of, label_of
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.requests import hidden_memory
from enforcer.daemon.requests.judge import Judge
from enforcer.daemon.requests.request import Request, ResolvedDevices
from enforcer.daemon.requests.stages.resolver import TABLES
from enforcer.daemon.usage.counts import process_name
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model import request_clock
from enforcer.model.disks.concurrent_calls import all_answers, prompt_answers
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.engine import PolicyVerdict
from enforcer.storage import sources
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.pools.zfs import ZfsCommand, ZfsConfig, read_command
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_TOOL_NS = 600_000_000_000  # the tools prepare one disk after the other, and hand all to the driver at their end
_TRIES = 3
_OTHERS_S = 8.0  # slow labels get half of this or of the caller's time; then the request goes on without their disks
_NEW_DISKS = (ZfsCommand.CREATE, ZfsCommand.ADD, ZfsCommand.ATTACH)
_IMPORTS = (ZfsCommand.IMPORT, ZfsCommand.TRYIMPORT)
_LEFT_TO_GUARD = Verdict(Effect.PERMIT, 0, Source.POLICY, "the guard judges each disk", final=False)
_UNANSWERED = Verdict(Effect.REFUSE, 0, Source.STORE, "no answer in time")


@dataclass(frozen=True, slots=True)
class _IoctlDisks:
    """The guarded disks of one ioctl. It is refused with a required one, and goes on without an optional one."""

    pool: Pool | None = None
    required: Collection[DevNum] = ()
    optional: Collection[DevNum] = ()


class PoolJudge:
    """Wraps ``judge`` to handle the requests of md and ZFS.

    ``record(request, verdict)`` writes to the audit log.
    """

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
        self._readings = watch.reader
        self._watch = watch
        self._disks = disks
        self._record = record

    async def judge(self, request: Request) -> Verdict:
        """Judge any request, and record which disks a tool has got. Raises what a stage raises."""
        entry = request.entry
        if entry.op not in (Op.FILE_OPEN, Op.POOL) or request.caller.comm not in TOOLS:
            return await self._verdict(request)
        thread = entry.tid, entry.start_ns
        if AskFlag.REFUSED_BEFORE in entry.flags:
            self._watch.refused.record_earlier_refusal(thread)
        verdict = _UNANSWERED
        try:
            verdict = await self._verdict(request)
            return verdict
        finally:
            if (
                entry.dev is not None
                and verdict.effect is Effect.REFUSE
                and _is_refused_by_policy(request)
                and request.decision.rule
            ):
                self._watch.refused.record_excluded(thread, entry.dev)
            elif entry.dev is not None and verdict.effect is Effect.REFUSE:
                self._watch.refused.record_refusal(thread, entry.dev, request.pools, verdict)
                if _is_refused_by_policy(request) and request.resolved.device is not None:
                    self._watch.refused.record_retired(thread, request.resolved.device)
            elif entry.dev is not None and request.resolved.device is not None:
                self._watch.refused.record_permit(thread, request.pools, request.resolved.device)

    async def _verdict(self, request: Request) -> Verdict:
        driver = driver_of(request)
        if driver is None:
            return await self._judge.judge(request)
        if request.entry.dev is not None:
            return await self._judge_member(request, request.entry.dev, driver)
        request.time_as("classify")
        request_clock.step(("the disks of its ZFS command", None))
        try:
            disks = await self._read_ioctl_disks(request)
        except PermissionError:
            return hidden_memory.left_to_kernel("the disks of a ZFS command", self._disks.root)
        except (OSError, ValueError) as error:
            reason = str(error) or (f"too late: {request.steps.longest()}" if request.steps else "too late")
            log.warning("request %d: cannot determine the disks of a ZFS command: %s", request.number, reason)
            return _LEFT_TO_GUARD
        request.time_as("store")
        devices = list(enumerate((*disks.required, *disks.optional), 1))
        for group in (devices[:1], devices[1:]):
            parts = (self._judge_ioctl_disk(request, number, dev, disks) for number, dev in group)
            for found, refusal in filter(None, await all_answers(parts)):
                request.resolved = found
                return refusal
        return _LEFT_TO_GUARD

    async def _judge_member(self, request: Request, dev: DevNum, driver: PoolKind) -> Verdict:
        """Judge one device. Its label may have changed before the grant, so that is read again under the lease."""
        for _ in range(_TRIES):
            verdict = await self._judge.judge(request)
            device = request.resolved.device
            if verdict.effect is not Effect.PERMIT or not verdict.token or device is None:
                return verdict
            if await self._label_fits(request, device, driver):
                within_ns = _TOOL_NS if request.caller.comm in TOOLS else PERMIT_NS
                asker = MemberRequester(
                    request.entry.tgid, process_name(request.entry.tgid) or "", boot_ns() + within_ns
                )
                self._devices.entries.put_member(PoolMember(device, driver, request.pools, asker))
                self._leases.acquirer.end_permit(request.permit_number)  # the entry keeps the leases now
                self._watch.poll_quickly()
                return verdict
            request.reset_resolved()
        return request.refuse(Source.POLICY, "its label changes again and again", "try again")

    async def _label_fits(self, request: Request, device: Device, driver: PoolKind) -> bool:
        with contextlib.suppress(OSError):  # the stage has decided what that means
            label = await label_of(device, driver, self._readings, self._devices.table.pools)
            return self._readings.pools_to_lease(device.dev, label.pools) <= request.pools
        return True

    async def _judge_ioctl_disk(
        self, request: Request, number: int, dev: DevNum, disks: _IoctlDisks
    ) -> tuple[ResolvedDevices, Verdict] | None:
        """Judge one disk of an ioctl. Returns the refusal of the whole ioctl, if this is one."""
        required = dev in disks.required
        part = replace(request, entry=replace(request.entry, dev=dev))
        part.part = number
        part.deadline_ns = request.deadline_ns
        part.steps = request.steps
        part.prefetched = request.prefetched
        part.may_wait = required
        # Without the store, only a disk that ZFS has open can pass, such as a spare. The next round ties it.
        part.joining_pool = None if self._leases.waivers.is_needed() else disks.pool
        known = self._devices.known.get(dev)
        repeated = known is not None and self._devices.table.pools.admits(known.device)
        try:
            verdict = await self._judge_member(part, dev, PoolKind.ZFS)
        finally:
            self._leases.acquirer.end_permit(part.permit_number)
            request.unfinished |= required and part.unfinished
            request.wait_reason = request.wait_reason or part.wait_reason
        if (
            verdict.effect is Effect.REFUSE
            and required
            and not (_is_refused_by_policy(part) and await self._is_outdated_member(dev, disks))
        ):
            return part.resolved, verdict
        if verdict.effect is not Effect.PERMIT or not repeated:
            self._record(part, part.with_step(verdict))
        return None

    async def _is_outdated_member(self, dev: DevNum, disks: _IoctlDisks) -> bool:
        """Return True if an import can do without a disk that its pool still lists.

        That is so if all members that a rule guards are newer.
        """
        known = self._devices.known
        members = [each for each in disks.required if each != dev and each in known and known[each].guarding.rule]
        if disks.pool is None or not members:
            return False
        return all(await all_answers(self._readings.is_older(dev, each, disks.pool) for each in members))

    async def _read_ioctl_disks(self, request: Request) -> _IoctlDisks:
        """Find the guarded disks of a ZFS ioctl. Raises OSError, ValueError."""
        entry = request.entry
        command = ZfsCommand(entry.cmd)
        name, config = await self._disks.ask(TABLES, entry.tid, partial(read_command, entry.tid, entry.arg))
        if command in _IMPORTS:
            disks = await self._labelled_disks(entry.tid, config.disks, config.pool)
            return _IoctlDisks(config.pool, disks, await self._labelled_disks(entry.tid, config.auxiliary, None))
        if command not in _NEW_DISKS:
            return await self._returning_disks(entry.tid, name)
        disks = await self._guarded_disks(entry.tid, (*config.disks, *config.auxiliary))
        if command is ZfsCommand.CREATE or not disks:
            return _IoctlDisks(None, disks)  # a new pool has no GUID yet, and the watch finds it
        return _IoctlDisks((await self._readings.imported_pools()).get(name, ZfsConfig()).pool, disks)

    async def _returning_disks(self, tid: int, name: bytes) -> _IoctlDisks:
        """Find the closed disks that a running pool may take back."""
        config = await self._readings.full_config(name)
        await request_clock.during(("the list of running pools", None), self._watch.scan())
        if config.pool is None or self._watch.is_outdated(config.pool):
            return _IoctlDisks()
        closed = partial(self._labelled_disks, tid, only_closed=True)
        disks = [*await closed(config.disks, config.pool), *await closed(config.auxiliary, None)]
        return _IoctlDisks(config.pool, optional=disks)

    async def _labelled_disks(
        self, tid: int, paths: Iterable[bytes], pool: Pool | None, *, only_closed: bool = False
    ) -> list[DevNum]:
        """Find the disks whose label names the pool, or with None the auxiliary ones.

        A path from an earlier boot may lead to any other disk.
        """
        guarded = await self._guarded_disks(tid, paths)
        devices = [dev for dev in guarded if not (only_closed and self._leases.uses.seems_used(dev))]
        reads = (self._readings.read_label(dev, PoolKind.ZFS) for dev in devices)
        others_s = request_clock.wait_s(_OTHERS_S) / 2
        # A pool can do without dead spares, and without dead disks that it has lost before.
        with request_clock.running(others_s) if only_closed or pool is None else contextlib.nullcontext():
            labels = await prompt_answers(reads, others_s)
        return [
            dev
            for dev, label in zip(devices, labels, strict=True)
            if not isinstance(label, OSError) and (label.auxiliary if pool is None else pool in label.pools)
        ]

    async def _guarded_disks(self, tid: int, paths: Iterable[bytes]) -> list[DevNum]:
        """Find the guarded devices behind these paths, in an order that is the same on all nodes."""
        resolved = await self._disks.ask(TABLES, tid, lambda: {sources.resolve(tid, path) for path in paths})
        devices = await self._devices.scanner.scan_for_use([dev for dev in resolved if dev is not None])
        return [each.dev for each in sorted(devices, key=lambda d: d.resources) if self._readings.is_guarded(each.dev)]


def _is_refused_by_policy(request: Request) -> bool:
    """Return True if a rule or a default refuses the device, and will do so at every try."""
    if request.judged is None or request.resolved.problem:
        return False
    return request.decision.action is PolicyVerdict.REFUSE
