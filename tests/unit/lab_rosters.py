# SPDX-License-Identifier: GPL-2.0-or-later
"""Rosters in memory, beside the leases of a store that a test has made up."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder, Lease
from enforcer.model.reservations.roster import Roster, RosterMember
from enforcer.stores import rosters
from enforcer.stores.exclusion import NodeLiveness


@dataclass
class LabRosters:
    """One node's. ``reach(call)`` comes before each call, and may raise StoreUnavailable."""

    me: Holder
    members: dict[str, tuple[RosterMember, ...]]
    records: dict[tuple[ResourceId, str], Lease]
    witness: Callable[[], NodeLiveness]
    reach: Callable[[str], Awaitable[None]]

    async def read_all(self) -> Mapping[str, tuple[RosterMember, ...]]:
        await self.reach("rosters")
        return {
            lun: rosters.without_ended_boots(each, self.witness(), self.me)
            for lun, each in self.members.items()
            if each
        }

    async def change(self, lun: str, change: Callable[[Roster], Roster]) -> Roster:
        await self.reach("roster")
        witness = self.witness()
        leases = tuple(witness.with_liveness(lease) for lease in self.records.values() if lease.resource.lun == lun)
        before = Roster(rosters.without_ended_boots(self.members.get(lun, ()), witness, self.me), leases)
        after = change(before)
        removed, rewritten = rosters.changed_leases(before, after)
        for lease in removed:
            del self.records[lease.resource, lease.holder.node]
        self.records.update({(lease.resource, lease.holder.node): lease for lease in rewritten})
        self.members[lun] = after.members
        return after
