# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds a hand-over in which both nodes write.

In a migration, the source's last write comes before the heir's first one. So an heir that has written says so in the
store. The source counts its own writes from the moment it has read that, and each of them is a conflict. No clocks are
compared, and a late message can only delay the alarm.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence

from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.wishes import FOR, Wishes
from enforcer.daemon.lvm.handovers import partners
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import HeldLease, Holder, Lease
from enforcer.storage.usage.write_counts import WriteCounts
from enforcer.stores.board import DoubleUse

WROTE = "wrote"  # a fact of the heir's message: the token of its lease


class DoubleWrites:
    """Hears each look at all leases of the store, on both sides of a hand-over."""

    def __init__(self, me: Holder, devices: LeaseEntries, leases: Leases, wishes: Wishes, counts: WriteCounts) -> None:
        self._me, self._devices, self._leases, self._wishes, self._counts = me, devices, leases, wishes, counts
        self._before: dict[ResourceId, dict[DevNum, int]] = {}  # the counts from which on writes matter
        self._messages: set[str] = set()  # of this node, by their names among the wishes
        self._found: dict[ResourceId, DoubleUse] = {}

    def found(self) -> Mapping[ResourceId, DoubleUse]:
        """The conflicts that this node has found as a source. Each lasts until one of the two leases ends."""
        return self._found

    def begin(self, resources: Iterable[ResourceId]) -> None:
        """An heir is about to get its answer, and may write before the next look."""
        for held in filter(None, map(self._leases.of, resources)):
            if self._is_heir(held.lease):
                self._has_written(held.lease.resource)

    async def hear(self, stored: Sequence[HeldLease]) -> None:
        """Raises nothing for the store's sake."""
        mine = {lease.resource: lease for lease, _ in self._leases.held() if lease.handover}
        others = partners(stored, self._me) if mine else {}
        both = {r: lease for r, lease in mine.items() if r in others and others[r].handover == lease.handover}
        heirs = {r: lease for r, lease in mine.items() if self._is_heir(lease)}
        said = {(w.holder.node, w.facts.get(FOR), w.facts.get(WROTE)) for w in self._wishes.of_others(stored)}
        warned = {r for r in both.keys() - heirs if (others[r].holder.node, str(r), str(others[r].token)) in said}
        self._before = {r: counts for r, counts in self._before.items() if r in heirs or r in warned}
        self._found = {r: use for r, use in self._found.items() if r in both}
        for resource in filter(self._has_written, warned):
            self._found[resource] = self._conflict(both[resource], others[resource].holder.node)
        self._wishes.forget_lost(self._messages, stored)
        await self._tell([lease for r, lease in heirs.items() if r in both and self._has_written(r)])

    def _is_heir(self, lease: Lease) -> bool:
        return lease.handover is not None and lease.handover.goes_to(self._me)

    def _has_written(self, resource: ResourceId) -> bool:
        """True if this node has written to it since the first of these calls."""
        before = self._before.setdefault(resource, {})
        now = {dev: self._counts.of(dev) for dev in self._devices.counted_for(resource)}
        grown = [count > before.setdefault(dev, count) for dev, count in now.items() if count is not None]
        return any(grown)

    async def _tell(self, written: Sequence[Lease]) -> None:
        """Keep one message in the store for each of these leases, and no other."""
        now = {f"{WROTE}-{lease.token}-{zlib.crc32(str(lease.resource).encode())}": lease for lease in written}
        over, self._messages = self._messages - now.keys(), set(now)
        for name in over:
            await self._wishes.end(name)
        for name, lease in now.items():
            await self._wishes.make(name, str(lease.resource), more={WROTE: str(lease.token)})

    def _conflict(self, lease: Lease, heir: str) -> DoubleUse:
        says = f"{lease.facts.get('volume', 'it')} was handed over and is written on {heir}, but is still written"
        return DoubleUse(self._me.node, self._me.boot_id, lease.resource, says, (self._me.node, heir))
