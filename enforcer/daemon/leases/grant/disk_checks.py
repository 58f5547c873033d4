# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks the disks around a grant: their names before it, and their maps, caches and marks after it.

The volumes of a joint grant share one check of the disks below them. Each then has its own check, under its own lock.

For one second, first uses of volumes also share the answers of a LUN about its name and its reservation, while the
lease of the one that has asked is unbroken. That is a trade: a remapped path, or a foreign reservation, that appears
within this second is missed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from enforcer.daemon.checks.caches import CacheInvalidator, DeviceLayers, layer_of
from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.mark_scan import MarkScan
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.checks.partitions import Misplaced
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.lease_need import LeaseNeed
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import UnbrokenLeases
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.usage.proofs import Checked, InUse, NoBlocks
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model import request_clock
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import CHANGE
from enforcer.model.lease import Denied, Lease, LeaseStatus
from enforcer.storage.marks import reservation
from enforcer.util.replace import replace

SHARED_NS = SECOND_NS
_CHANGED = Denied(LeaseStatus.UNKNOWN, "its lease or its reservation has changed meanwhile", remedy="try again")


@dataclass(frozen=True, slots=True)
class GrantCheckResult:
    """Result of one check of some devices after a grant."""

    error: str = ""  # with their caches or their partition table
    marks: Mapping[DevNum, Any] = field(default_factory=dict)  # the answers to the questions of a ``MarkScan``
    read_s: Mapping[DevNum, float] = field(default_factory=dict)  # as in ``MarkScan``
    reads: GrantReads = field(default_factory=lambda: GrantReads({}))

    @property
    def has_failed(self) -> bool:
        """True if the check failed. Such a result is not shared, because the next check may succeed."""
        return bool(self.error) or any(isinstance(answer, Exception) for answer in self.marks.values())


class _LunConfirmation(NamedTuple):
    """Record that a LUN had its name, and no reservation that shuts this node out."""

    asked_ns: int
    lease: Lease


class DiskChecks:
    """Checks of the disks before and after a grant. All methods run on the daemon's loop."""

    def __init__(
        self,
        ledger: LeaseLedger,
        paths: PathChecks,
        mark_checker: MarkChecker,
        invalidator: CacheInvalidator,
        scans: UsageScanner,
    ) -> None:
        self._ledger, self._held, self._now_ns = ledger, ledger.held, ledger.locks.now_ns
        self._paths, self._mark_checker, self._invalidator, self._scans = paths, mark_checker, invalidator, scans
        self._confirmed: dict[str, _LunConfirmation] = {}

    def are_confirmed(self, resources: Iterable[ResourceId]) -> bool:
        """Return True if the first use of another volume has just checked all these LUNs."""

        def is_valid(confirmation: _LunConfirmation | None) -> bool:
            held = (
                confirmation
                and self._now_ns() - confirmation.asked_ns < SHARED_NS
                and self._held.get(confirmation.lease.resource)
            )
            return bool(confirmation and held and held.state.live and held.lease.token == confirmation.lease.token)

        return all(is_valid(self._confirmed.get(resource.lun)) for resource in resources)

    async def check_paths(self, need: LeaseNeed, left_s: float) -> Denied | None:
        """Check that the paths still lead to the LUN. A use that has begun needs its lease anyway."""
        if need.in_use or need.only_adds_pools:
            return None
        request_clock.step(("the paths of {}", need.device.dev))
        return await self._paths.check(need.device, left_s)

    async def check_disks_below(
        self, leases: Collection[Lease], need: LeaseNeed, asked_ns: int | None
    ) -> GrantCheckResult:
        """Check the disks below new leases of volumes, under the locks of their LUNs.

        ``asked_ns``: when their paths were asked for this grant; None if they were confirmed before.
        """
        volumes = {lease.resource for lease in leases}
        mark_read = self._mark_checker.plan_scan(
            volumes, partial(self.are_confirmed, volumes) if asked_ns is None else lambda: False
        )
        result = await self._invalidate_and_read_marks(volumes, volumes, mark_read, need, DeviceLayers.DISKS)
        if (
            asked_ns is not None
            and not result.error
            and result.marks
            and all(map(_is_unreserved, result.marks.values()))
        ):
            recent = {
                lun: confirmation
                for lun, confirmation in self._confirmed.items()
                if asked_ns - confirmation.asked_ns < SHARED_NS
            }
            self._confirmed = recent | {lease.resource.lun: _LunConfirmation(asked_ns, lease) for lease in leases}
        return result

    async def check_use(
        self, leases: Collection[Lease], need: LeaseNeed, below: GrantCheckResult | None
    ) -> Denied | None:
        """Make these leases usable, or return why the use cannot begin.

        ``below``: from :meth:`check_disks_below`.
        """
        return (
            await self._check_map(need, below.reads if below else GrantReads({}))
            or (None if need.in_use else await self.drop_after_handover(lease.resource for lease in leases))
            or await self._invalidate_and_verify(leases, need, below)
        )

    async def _check_map(self, need: LeaseNeed, reads: GrantReads) -> Denied | None:
        """Run the caller's own check, which counts only under the lease."""
        if need.terms.check is None:
            return None
        request_clock.step(("the map of {}", need.device.dev))
        return await need.terms.check(reads)

    async def drop_after_handover(self, resources: Iterable[ResourceId]) -> Denied | None:
        """Drop the cached blocks of the resources whose hand-over has ended.

        The other node could write during the hand-over.
        """
        due = {r: self._held[r] for r in resources if r in self._held and self._held[r].after_handover}
        if due and (error := await self._invalidator.invalidate_after_handover(due)):
            return Denied(LeaseStatus.UNKNOWN, error, remedy="try again")
        for held in due.values():
            held.after_handover = False
        return None

    async def _invalidate_and_read_marks(
        self,
        granted: set[ResourceId],
        unusable: set[ResourceId],
        mark_read: MarkScan,
        need: LeaseNeed,
        layers: DeviceLayers,
    ) -> GrantCheckResult:
        """Drop the cached blocks of these layers, and then read their marks."""
        asked = [
            x for x, paths in zip(mark_read.questions, mark_read.media, strict=True) if layer_of(paths[0]) in layers
        ]
        luns, answers = {r.lun for r in unusable}, list[Any]()
        request_clock.step(("the marks of {}", need.device.dev))
        for number, lun in enumerate(luns, 1):  # the marks are read when nothing is cached any more
            more = asked if number == len(luns) else ()
            ours = UnbrokenLeases(self._held)
            error, answers = await self._invalidator.invalidate(lun, granted, ours, more, mark_read.starts, layers)
            if error:
                return GrantCheckResult(error)
        marks = {each.about: answer for each, answer in zip(asked, answers, strict=False)}
        return GrantCheckResult("", marks, mark_read.read_s, GrantReads(dict(mark_read.starts)))

    async def _invalidate_and_verify(
        self, disks: Collection[Lease], need: LeaseNeed, below: GrantCheckResult | None
    ) -> Denied | None:
        """Drop cached blocks, and then check the marks. The last writer may have been another node.

        A use that has begun passes no check, so it must be seen again instead.
        """
        tokens = {lease.resource: lease.token for lease in disks}
        granted = set(tokens)
        terms, others = need.terms, self._ledger.others
        in_use = need.in_use or terms.handover is not None
        self._mark_checker.on_grant([r for r in granted if others.overlaps(r)], others.on_lun)
        for resource in (r for r in granted if r.path[-1:] == (CHANGE,)):
            make_usable(self._ledger, resource, NoBlocks())
        unusable = {r for r in granted if self._held[r].unusable}
        # what is in use here already has marks of our own, and a refusal would prevent nothing
        reads_marks = unusable and not in_use and not terms.raw
        mark_read = self._mark_checker.plan_scan(unusable if reads_marks else ())
        layers, below = DeviceLayers.VOLUMES if below else DeviceLayers.ALL, below or GrantCheckResult()
        result = (
            below if below.error else await self._invalidate_and_read_marks(granted, unusable, mark_read, need, layers)
        )
        if error := result.error:
            then = f"run {error.update}" if isinstance(error, Misplaced) else "try again"
            return Denied(LeaseStatus.UNKNOWN, str(error), remedy=f"end what has the device open, then {then}")
        mark_read.read_s.update(below.read_s)
        marks = {**below.marks, **result.marks}
        answers = (
            [marks[x.about] for x in mark_read.questions] if all(x.about in marks for x in mark_read.questions) else []
        )
        shared, joined = terms.mode is Mode.CW, all(self._ledger.reservations.is_writer(r.lun) for r in unusable)
        check_marks = partial(
            self._mark_checker.check, shared=shared, joined=joined, caller=terms.asker, beside_own=True
        )
        denied = await check_marks(unusable, mark_read, answers) if reads_marks else None
        denied = (
            await self._mark_checker.clean_releases.confirm([self._held[r].lease for r in unusable if r in self._held])
            or denied
        )
        if denied:
            return denied
        if need.in_use:
            writer = await self._scans.recheck_write_use(need.device.dev) if unusable else InUse(None)
            for resource in unusable:
                make_usable(self._ledger, resource, replace(writer, has_lock=True))
            return None
        usable = [make_usable(self._ledger, resource, Checked(tokens[resource])) for resource in unusable]
        return None if all(usable) else _CHANGED


def _is_unreserved(answer: Any) -> bool:
    """Return True if a disk has answered, and bears no mark of a reservation."""
    return not isinstance(answer, Exception) and all(mark.layer != reservation.LAYER for mark in answer[1])
