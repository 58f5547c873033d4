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
from enforcer.stores.conflict_board import DoubleUse

WROTE = "wrote"  # a fact of the heir's message: the token of its lease


class DoubleWrites:
    """Detects double writes from each snapshot of the store's leases, on both sides of a hand-over."""

    def __init__(self, me: Holder, devices: LeaseEntries, leases: Leases, wishes: Wishes, counts: WriteCounts) -> None:
        self._me, self._devices, self._leases, self._wishes, self._counts = me, devices, leases, wishes, counts
        self._baselines: dict[ResourceId, dict[DevNum, int]] = {}  # the counts from which on writes matter
        self._messages: set[str] = set()  # of this node, by their names among the wishes
        self._conflicts: dict[ResourceId, DoubleUse] = {}

    def conflicts(self) -> Mapping[ResourceId, DoubleUse]:
        """The conflicts that this node has found as a source. Each lasts until one of the two leases ends."""
        return self._conflicts

    def start_counting(self, resources: Iterable[ResourceId]) -> None:
        """Start counting an heir's writes.

        It is about to get its answer, and may write before the next snapshot.
        """
        for held in filter(None, map(self._leases.get, resources)):
            if self._is_heir(held.lease):
                self._has_written(held.lease.resource)

    async def on_snapshot(self, stored: Sequence[HeldLease]) -> None:
        """Check the hand-overs in a snapshot for double writes. It raises no error of the store."""
        mine = {lease.resource: lease for lease, _ in self._leases.held() if lease.handover}
        others = partners(stored, self._me) if mine else {}
        both = {r: lease for r, lease in mine.items() if r in others and others[r].handover == lease.handover}
        heirs = {r: lease for r, lease in mine.items() if self._is_heir(lease)}
        published = {(w.holder.node, w.facts.get(FOR), w.facts.get(WROTE)) for w in self._wishes.of_others(stored)}
        warned = {r for r in both.keys() - heirs if (others[r].holder.node, str(r), str(others[r].token)) in published}
        self._baselines = {r: counts for r, counts in self._baselines.items() if r in heirs or r in warned}
        self._conflicts = {r: use for r, use in self._conflicts.items() if r in both}
        for resource in filter(self._has_written, warned):
            self._conflicts[resource] = self._conflict(both[resource], others[resource].holder.node)
        self._wishes.forget_lost(self._messages, stored)
        await self._publish([lease for r, lease in heirs.items() if r in both and self._has_written(r)])

    def _is_heir(self, lease: Lease) -> bool:
        return lease.handover is not None and lease.handover.goes_to(self._me)

    def _has_written(self, resource: ResourceId) -> bool:
        """True if this node has written to it since the first of these calls."""
        before = self._baselines.setdefault(resource, {})
        now = {dev: self._counts.changed_sectors(dev) for dev in self._devices.devices_keeping(resource)}
        grown = [count > before.setdefault(dev, count) for dev, count in now.items() if count is not None]
        return any(grown)

    async def _publish(self, written: Sequence[Lease]) -> None:
        """Keep one message in the store for each of these leases, and no other."""
        now = {f"{WROTE}-{lease.token}-{zlib.crc32(str(lease.resource).encode())}": lease for lease in written}
        outdated, self._messages = self._messages - now.keys(), set(now)
        for name in outdated:
            await self._wishes.withdraw(name)
        for name, lease in now.items():
            await self._wishes.publish(name, str(lease.resource), extra_facts={WROTE: str(lease.token)})

    def _conflict(self, lease: Lease, heir: str) -> DoubleUse:
        description = (
            f"{lease.facts.get('volume', 'it')} was handed over and is written on {heir}, but is still written"
        )
        return DoubleUse(self._me.node, self._me.boot_id, lease.resource, description, (self._me.node, heir))
