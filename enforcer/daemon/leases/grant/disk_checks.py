# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks the disks around a grant: their names before it, and afterwards their maps, caches and marks.

The volumes of a joint grant share one look at the disks below them. Each then has its own look, in its own turn.

For one second, first uses of volumes also share the answers of a LUN about its name and its reservation, while the
lease of the one that has asked is unbroken. That is a trade: a remapped path, or a foreign reservation, that appears
within this second is missed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from enforcer.daemon.checks.caches import Freshness, Layers, layer_of
from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.marks import Look, Vetoes
from enforcer.daemon.checks.partitions import Misplaced
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.lease_need import Need
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.holdings import Unbroken
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.usage.proofs import Checked, InUse, NoBlocks
from enforcer.daemon.usage.scans import Scans
from enforcer.model import request_clock
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import CHANGE
from enforcer.model.lease import Denied, Lease, Standing
from enforcer.storage.marks import reservation
from enforcer.util.replace import replace

SHARED_NS = SECOND_NS
_CHANGED = Denied(Standing.UNKNOWN, "its lease or its reservation has changed meanwhile", remedy="try again")


@dataclass(frozen=True, slots=True)
class DisksSeen:
    """One look at some devices after a grant."""

    trouble: str = ""  # with their caches or their partition table
    marks: Mapping[DevNum, Any] = field(default_factory=dict)  # the answers to the questions of a ``Look``
    read_s: Mapping[DevNum, float] = field(default_factory=dict)  # as in ``Look``
    reads: GrantReads = field(default_factory=lambda: GrantReads({}))

    @property
    def has_failed(self) -> bool:
        """Such a look serves nobody else, because the next one may succeed."""
        return bool(self.trouble) or any(isinstance(answer, Exception) for answer in self.marks.values())


class _Confirmation(NamedTuple):
    """A LUN had its name, and no reservation that shuts this node out."""

    asked_ns: int
    lease: Lease


class DiskChecks:
    """All methods run on the daemon's loop."""

    def __init__(self, ledger: Ledger, paths: PathChecks, vetoes: Vetoes, freshness: Freshness, scans: Scans) -> None:
        self._ledger, self._held, self._now_ns = ledger, ledger.held, ledger.turns.now_ns
        self._paths, self._vetoes, self._freshness, self._scans = paths, vetoes, freshness, scans
        self._confirmed: dict[str, _Confirmation] = {}

    def are_confirmed(self, resources: Iterable[ResourceId]) -> bool:
        """Tell whether the first use of another volume has just asked all these LUNs."""

        def holds(said: _Confirmation | None) -> bool:
            held = said and self._now_ns() - said.asked_ns < SHARED_NS and self._held.get(said.lease.resource)
            return bool(said and held and held.life.live and held.lease.token == said.lease.token)

        return all(holds(self._confirmed.get(resource.lun)) for resource in resources)

    async def against_paths(self, need: Need, left_s: float) -> Denied | None:
        """Check that the paths still lead to the LUN. A use that has begun needs its lease anyway."""
        if need.in_use or need.ties:
            return None
        request_clock.step(("the paths of {}", need.device.dev))
        return await self._paths.against(need.device, left_s)

    async def look_below(self, leases: Collection[Lease], need: Need, asked_ns: int | None) -> DisksSeen:
        """Look at the disks below new leases of volumes, in the turn of their LUNs.

        ``asked_ns``: when their paths were asked for this grant; None if they were confirmed before.
        """
        volumes = {lease.resource for lease in leases}
        look = self._vetoes.look(volumes, partial(self.are_confirmed, volumes) if asked_ns is None else lambda: False)
        seen = await self._look(volumes, volumes, look, need, Layers.DISKS)
        if asked_ns is not None and not seen.trouble and seen.marks and all(map(_is_unreserved, seen.marks.values())):
            recent = {lun: said for lun, said in self._confirmed.items() if asked_ns - said.asked_ns < SHARED_NS}
            self._confirmed = recent | {lease.resource.lun: _Confirmation(asked_ns, lease) for lease in leases}
        return seen

    async def against_use(self, leases: Collection[Lease], need: Need, below: DisksSeen | None) -> Denied | None:
        """Make these leases usable, or say why the use cannot begin. ``below``: from :meth:`look_below`."""
        return (
            await self._check_map(need, below.reads if below else GrantReads({}))
            or (None if need.in_use else await self.drop_after_handover(lease.resource for lease in leases))
            or await self._freshen(leases, need, below)
        )

    async def _check_map(self, need: Need, reads: GrantReads) -> Denied | None:
        """Run the caller's own check, which counts only under the lease."""
        if need.want.check is None:
            return None
        request_clock.step(("the map of {}", need.device.dev))
        return await need.want.check(reads)

    async def drop_after_handover(self, resources: Iterable[ResourceId]) -> Denied | None:
        """Drop the cached blocks of those whose hand-over has ended, because the other node could write under it."""
        due = {r: self._held[r] for r in resources if r in self._held and self._held[r].after_handover}
        if due and (trouble := await self._freshness.after_handover(due)):
            return Denied(Standing.UNKNOWN, trouble, remedy="try again")
        for held in due.values():
            held.after_handover = False
        return None

    async def _look(
        self, granted: set[ResourceId], stale: set[ResourceId], look: Look, need: Need, layers: Layers
    ) -> DisksSeen:
        """Drop the cached blocks of these layers, and then read their marks."""
        asked = [x for x, paths in zip(look.questions, look.media, strict=True) if layer_of(paths[0]) in layers]
        luns, answers = {r.lun for r in stale}, list[Any]()
        request_clock.step(("the marks of {}", need.device.dev))
        for number, lun in enumerate(luns, 1):  # the marks are looked at when nothing is cached any more
            more = asked if number == len(luns) else ()
            ours = Unbroken(self._held)
            trouble, answers = await self._freshness.renew(lun, granted, ours, more, look.starts, layers)
            if trouble:
                return DisksSeen(trouble)
        marks = {each.about: answer for each, answer in zip(asked, answers, strict=False)}
        return DisksSeen("", marks, look.read_s, GrantReads(dict(look.starts)))

    async def _freshen(self, disks: Collection[Lease], need: Need, below: DisksSeen | None) -> Denied | None:
        """Drop cached blocks, and then look at the marks. The last writer may have been another node.

        A use that has begun passes no check, so it must be seen again instead.
        """
        tokens = {lease.resource: lease.token for lease in disks}
        granted = set(tokens)
        want, others = need.want, self._ledger.others
        in_use = need.in_use or want.handover is not None
        self._vetoes.granted([r for r in granted if others.meet(r)], others.on)
        for resource in (r for r in granted if r.path[-1:] == (CHANGE,)):
            make_usable(self._ledger, resource, NoBlocks())
        stale = {r for r in granted if self._held[r].stale}
        # what is in use here already has marks of our own, and a refusal would prevent nothing
        looks = stale and not in_use and not want.raw
        look = self._vetoes.look(stale if looks else ())
        layers, below = Layers.VOLUMES if below else Layers.ALL, below or DisksSeen()
        seen = below if below.trouble else await self._look(granted, stale, look, need, layers)
        if trouble := seen.trouble:
            then = f"run {trouble.update}" if isinstance(trouble, Misplaced) else "try again"
            return Denied(Standing.UNKNOWN, str(trouble), remedy=f"end what has the device open, then {then}")
        look.read_s.update(below.read_s)
        marks = {**below.marks, **seen.marks}
        answers = [marks[x.about] for x in look.questions] if all(x.about in marks for x in look.questions) else []
        shared, joined = want.mode is Mode.CW, all(self._ledger.reservations.writes(r.lun) for r in stale)
        against = partial(self._vetoes.against, shared=shared, joined=joined, asker=want.asker, beside_own=True)
        denied = await against(stale, look, answers) if looks else None
        denied = await self._vetoes.cleans.confirm([self._held[r].lease for r in stale if r in self._held]) or denied
        if denied:
            return denied
        if need.in_use:
            writer = await self._scans.writer_now(need.device.dev) if stale else InUse(None)
            for resource in stale:
                make_usable(self._ledger, resource, replace(writer, has_turn=True))
            return None
        usable = [make_usable(self._ledger, resource, Checked(tokens[resource])) for resource in stale]
        return None if all(usable) else _CHANGED


def _is_unreserved(answer: Any) -> bool:
    """Tell whether a disk has answered, and with no mark of a reservation."""
    return not isinstance(answer, Exception) and all(mark.layer != reservation.LAYER for mark in answer[1])
