# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers and writers that all parts of one node's store share."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, HeldLease, Holder, Lease, Liveness
from enforcer.stores.exclusion import NodeLiveness, Ruling, judge, nearby_records
from enforcer.stores.kubernetes.disk_leases import DiskLeaseObjects
from enforcer.stores.kubernetes.nodes.readiness import StoreReadiness
from enforcer.stores.kubernetes.nodes.stops import StoreStops
from enforcer.stores.kubernetes.own_record import HOLDS, OwnRecord
from enforcer.stores.kubernetes.records import StoreState, identity_key
from enforcer.stores.kubernetes.sessions import SessionTracker


@dataclass(frozen=True, slots=True)
class StoreParts:
    """The readers and writers that the parts of the Kubernetes store share.

    ``confirmed``: the leases that this process was granted or has adopted, and that no late write of it can touch.
    """

    me: Holder
    disk_leases: DiskLeaseObjects
    sessions: SessionTracker
    own: OwnRecord
    stops: StoreStops
    readiness: StoreReadiness
    confirmed: dict[ResourceId, Lease] = field(default_factory=dict)

    async def leases_only_in_copies(
        self, lun: str, leases: Iterable[Lease], state: StoreState, since: int | None = None
    ) -> list[Lease]:
        """Find the leases on a LUN that its DiskLease lacks.

        The DiskLease and ``since`` must have been read before this call.
        """
        stored = set(map(identity_key, leases))
        records = await self.own.list_records(HOLDS, lun, since=since)
        copies = [lease for record in records for lease in record.copies_on(lun, state)]
        return [lease for lease in copies if identity_key(lease) not in stored]

    async def judge_claims(self, claims: Collection[Claim], leases: Collection[Lease]) -> Ruling:
        """Judge a set of claims.

        It reads only the sessions of nodes that may block it: a disk can have many readers.
        """
        leases = nearby_records(leases, claims)
        worst = judge(claims, self.me, (HeldLease(lease, Liveness.STRANDED) for lease in leases))
        liveness = await self.read_liveness({held.lease.holder.node for held in worst.blocking})
        return judge(claims, self.me, map(liveness.with_liveness, leases))

    async def read_liveness(self, nodes: Collection[str]) -> NodeLiveness:
        """Read the liveness of these nodes."""
        return self.with_own_proof(await self.sessions.read_liveness(nodes))

    def with_own_proof(self, liveness: NodeLiveness) -> NodeLiveness:
        """Add this node's full proof about its earlier boots, for which its session has no space."""
        mine = liveness.present.get(self.me.node) == self.me
        return replace(liveness, present={**liveness.present, self.me.node: self.me}) if mine else liveness
