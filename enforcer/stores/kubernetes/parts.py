# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers and writers that all parts of one node's store share."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, HeldLease, Holder, Lease, Liveness
from enforcer.stores.claims import Ruling, Witness, judge, near
from enforcer.stores.kubernetes.disk_leases import DiskLeases
from enforcer.stores.kubernetes.nodes.standing import Standing
from enforcer.stores.kubernetes.nodes.stops import Stops
from enforcer.stores.kubernetes.own_record import HOLDS, OwnRecord
from enforcer.stores.kubernetes.records import StoreState, place_key
from enforcer.stores.kubernetes.sessions import Sessions


@dataclass(frozen=True, slots=True)
class Parts:
    """``sure``: the leases that this process was granted or has adopted, and that no late write of it can touch."""

    me: Holder
    disk_leases: DiskLeases
    sessions: Sessions
    own: OwnRecord
    stops: Stops
    standing: Standing
    sure: dict[ResourceId, Lease] = field(default_factory=dict)

    async def only_copied(
        self, lun: str, leases: Iterable[Lease], state: StoreState, since: int | None = None
    ) -> list[Lease]:
        """Find the leases on a LUN that its DiskLease lacks. That must have been read before this, and ``since``."""
        there = set(map(place_key, leases))
        records = await self.own.others(HOLDS, lun, since=since)
        copies = [lease for record in records for lease in record.copies_on(lun, state)]
        return [lease for lease in copies if place_key(lease) not in there]

    async def rule(self, claims: Collection[Claim], leases: Collection[Lease]) -> Ruling:
        """Judge a set. It reads only the sessions of those who may be in the way: a disk can have many readers."""
        leases = near(leases, claims)
        worst = judge(claims, self.me, (HeldLease(lease, Liveness.STRANDED) for lease in leases))
        witness = await self.witness({held.lease.holder.node for held in worst.blocking})
        return judge(claims, self.me, map(witness.held, leases))

    async def witness(self, nodes: Collection[str]) -> Witness:
        """Read what is known of these nodes."""
        return self.with_me(await self.sessions.witness(nodes))

    def with_me(self, witness: Witness) -> Witness:
        """This node knows more of its earlier boots than its session has room for."""
        mine = witness.present.get(self.me.node) == self.me
        return replace(witness, present={**witness.present, self.me.node: self.me}) if mine else witness
