# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store in the Kubernetes API (1.30 or later).

The module of ``LeaseStore`` says where this store promises less.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from enforcer.model.clean_release import Release
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import UNREPORTED, Claim, Denied, Granted, HeldLease, Holder, Lease, LeaseStatus, NodeRecord
from enforcer.node.session import SessionFacts
from enforcer.stores.conflict_board import DoubleUse, HasConflictBoard
from enforcer.stores.exclusion import check_fence
from enforcer.stores.interface import (
    EstimatesAbsences,
    FindsUnleasedUses,
    ForgetsGrants,
    KeepsCleanReleases,
    TakesNearbySnapshots,
    TakesSnapshots,
    WaitsToJoin,
)
from enforcer.stores.kubernetes.connection.api import DIAGNOSE_HINT, WEBHOOK, KubernetesApi
from enforcer.stores.kubernetes.disk_leases import DiskLeaseObjects
from enforcer.stores.kubernetes.grants import KubernetesGrants
from enforcer.stores.kubernetes.nodes import node_label
from enforcer.stores.kubernetes.nodes.absences import AbsenceEstimator
from enforcer.stores.kubernetes.nodes.neighbours import NeighbourTracker
from enforcer.stores.kubernetes.nodes.questions import PodQuestions
from enforcer.stores.kubernetes.nodes.readiness import StoreReadiness, is_deposed
from enforcer.stores.kubernetes.nodes.stops import StoreStops
from enforcer.stores.kubernetes.nodes.taints import TaintWatcher
from enforcer.stores.kubernetes.own_leases import OwnLeaseSync
from enforcer.stores.kubernetes.own_record import WRITES, OwnRecord
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.rebuild import KubernetesRebuild
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession, lease_identity
from enforcer.stores.kubernetes.sessions import SessionTracker
from enforcer.stores.kubernetes.snapshots import KubernetesReader, KubernetesSnapshot
from enforcer.stores.rebuilding import HasRebuilder
from enforcer.stores.refusals import fence_command
from enforcer.stores.retiring import RetiresNodes, check_retire
from enforcer.util.errors import EnforcerError, NodeLive


class KubernetesStore(
    FindsUnleasedUses,
    ForgetsGrants,
    HasConflictBoard,
    HasRebuilder,
    WaitsToJoin,
    KeepsCleanReleases,
    RetiresNodes,
    EstimatesAbsences,
    TakesSnapshots,
    TakesNearbySnapshots,
):
    """The LeaseStore on Kubernetes.

    ``session()`` returns the keeper's session, and ``run_dir`` holds its mark.
    """

    name = "kubernetes"

    def __init__(
        self,
        api: KubernetesApi,
        holder: Holder,
        deadlines: Deadlines,
        run_dir: Path,
        session: Callable[[], SessionFacts | None],
    ) -> None:
        self.ttl_s: float | None = deadlines.ttl_s
        self.gone_after_s = deadlines.ttl_s + deadlines.margin_s
        self.api, self.holder = api, holder
        sessions, stops, own = SessionTracker(api, holder), StoreStops(api), OwnRecord(api, holder)
        self.readiness = StoreReadiness(holder, sessions, stops, own, deadlines, run_dir, session)
        parts = self._parts = StoreParts(
            holder, DiskLeaseObjects(api, holder.node), sessions, own, stops, self.readiness
        )
        self._grants, self._own_leases = KubernetesGrants(parts), OwnLeaseSync(parts)
        self._absences = AbsenceEstimator(api, sessions)
        self._neighbours = NeighbourTracker(holder, own, self._absences)
        self._taints = TaintWatcher(api, holder, parts.disk_leases, deadlines.ttl_s, run_dir)
        self._reader = KubernetesReader(parts, self._own_leases, self._neighbours)
        self.questions = PodQuestions(parts)
        self._rebuild = KubernetesRebuild(parts, deadlines.ttl_s, self._reader.sweep_soon)

    @property
    def join_wait_reason(self) -> str:
        """The reason why grants wait; "" if they do not."""
        return self.readiness.join_wait_reason

    def rebuilder(self) -> KubernetesRebuild:
        """Return this node's part in a rebuild."""
        return self._rebuild

    def conflict_board(self) -> KubernetesStore:
        """Return the conflict board, which is this store itself."""
        return self

    async def publish_conflicts(self, mine: Sequence[DoubleUse]) -> None:
        """Publish this node's conflicts."""
        await self._neighbours.publish_conflicts(mine)

    async def read_conflicts(self) -> tuple[DoubleUse, ...]:
        """Read the conflicts of all nodes."""
        return (await self.take_snapshot()).posted_conflicts()

    async def open(self) -> None:
        """Do nothing: on a node of the control plane, the API server starts after the daemon."""

    async def close(self) -> None:
        await self.api.close()

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(LeaseStatus.UNKNOWN, "nothing was asked for")
        joining = asyncio.Event()
        try:
            async with asyncio.timeout(budget_s):
                return await self._grants.acquire(claims, facts, joining)
        except TimeoutError:
            self._reader.sweep_soon()
            if joining.is_set() and (why := self.join_wait_reason):
                remedy = "try again" if self.readiness.reached_since_ns() else f"try again; {WEBHOOK}"
                return Denied(LeaseStatus.UNKNOWN, why, remedy=remedy, waited_to_join=True)
            reason = f"the lease store did not answer: no decision within {budget_s:.1f} s"
            return Denied(LeaseStatus.UNKNOWN, reason, remedy=f"{DIAGNOSE_HINT}; {WEBHOOK}")
        except EnforcerError as error:
            self._reader.sweep_soon()
            return Denied.from_error(error)

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self._grants.release([Release(resource, token) for resource in resources])

    async def release_all(self, releases: Sequence[Release]) -> None:
        """Release these leases, and write the records of their clean releases."""
        await self._grants.release(releases)

    async def clear_clean_releases(self, resources: Collection[ResourceId]) -> bool:
        """Delete the records of these resources' clean releases. Return False if there was none."""
        disks = self._parts.disk_leases
        luns = {resource.lun for resource in resources}
        async with disks.locked(luns):
            return any([await disks.clear_clean_releases(lun, resources) for lun in luns])

    async def add_facts(self, resources: Collection[ResourceId], facts: Mapping[str, str]) -> None:
        """Add facts for people to leases of this node. Raises StoreUnavailable."""
        await self._grants.add_facts(resources, facts)

    async def take_snapshot(self) -> KubernetesSnapshot:
        """Take a snapshot of all records.

        It lists one kind after the other, so it is of nearly one moment.
        """
        return await self._reader.read_all()

    async def take_nearby_snapshot(self) -> KubernetesSnapshot:
        """Take a snapshot of what concerns this node.

        Each round calls it, so it drives the watch for taints too.
        """
        sweeps = self._reader.sweeps
        snapshot = await self._reader.read_nearby()
        await self._taints.watch(sweeps=self._reader.sweeps != sweeps)
        return snapshot

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return (await self.take_snapshot()).held if lun is None else await self._reader.read_lun(lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return await (await self.take_snapshot()).last_grants()

    async def fences(self) -> Mapping[tuple[str, str], str]:
        sessions = await self._parts.sessions.read_all(lenient=True)
        return {(x.holder.node, boot): at for x in sessions for boot, at in x.fenced.items()}

    async def is_deposed(self) -> bool:
        """Return True if this boot is fenced, or a later boot of its machine has its name."""
        return is_deposed(self.holder, await self._parts.sessions.get(self.holder.node))

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return (await self.take_snapshot()).records

    async def has_unleased_uses(self, luns: Collection[str]) -> bool:
        """Return True if another node has published a use without a lease on one of these LUNs.

        The API server answers from its memory.
        """
        for lun in luns:
            if any(x.holder.node != self.holder.node for x in await self._parts.own.list_records(WRITES, lun, since=0)):
                return True
        return False

    async def as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """Mark the nodes that seem silent, and leave out those that have left."""
        return await self._absences.as_peers(records)

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        await self.readiness.check()
        await self._neighbours.publish(luns, policy_digest)

    async def adopt(self) -> tuple[Lease, ...]:
        return await self._own_leases.adopt()

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        return await self._own_leases.forget_old_boots()

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        sessions, snapshot = self._parts.sessions, await self.take_snapshot()
        known = [*(held.lease.holder for held in snapshot.held), *(record.holder for record in snapshot.records)]
        known += [Holder(use.node, use.boot_id, "") for use in snapshot.conflicts]
        state = await self._parts.stops.read()
        while True:
            session = await sessions.get(node)
            unheard = [Holder(node, UNREPORTED + state.stop, "")] if session is not None and state.stopped else []
            known += [session.holder] if session is not None and session.retired else []  # its marks may be left
            try:
                check_fence(
                    sessions.known_liveness([node]), [*known, *unheard], self.holder, node, boot_id, force=force
                )
            except NodeLive as error:
                raise self._with_wait_hint(error, session) from None
            if session is None:
                await sessions.ensure(node)
            elif boot_id in session.fenced or await sessions.fence(session, boot_id, by):
                return

    async def retire(self, node: str) -> str:
        """Delete the leases and the NodeDisk of a node, and remove its label.

        Its session stays, because that bars a fenced boot that comes back.
        """
        parts = self._parts
        while True:
            await self.readiness.state()  # a stopped store may lack its leases
            session, record = await parts.sessions.get(node), await parts.own.objects.get(node)
            if record is not None:
                NodeDisk.read(record)  # a malformed one may have the only copy of a lease, so this raises
            snapshot = await self.take_snapshot()
            try:
                leases = check_retire(node, self.holder, snapshot.records, snapshot.held)
            except NodeLive as error:
                raise self._with_wait_hint(error, session) from None
            if use := next((use for use in snapshot.conflicts if use.node == node), None):
                hint = fence_command(Holder(node, use.boot_id, ""))
                raise EnforcerError(f"{node} said that {use.says} there, and may still write", hint=hint)
            for lun in {lease.resource.lun for lease in leases}:
                async with parts.disk_leases.locked([lun]):
                    await parts.disk_leases.remove(lun, partial(_is_among, leases))
            await parts.disk_leases.inherit(node)
            if record is not None and not await parts.own.objects.delete(record):
                continue
            if session is None or await parts.sessions.change(session, retired=True):
                self._reader.sweep_soon()
                return await node_label.remove_label(self.api, node)

    def _with_wait_hint(self, error: NodeLive, session: NodeSession | None) -> NodeLive:
        """Add to the hint how long to wait.

        A node that is off counts as live until this one has watched it for a whole ttl.
        """
        left_s = self._parts.sessions.left_s(session) if session is not None else 0
        if not left_s:
            return error
        return NodeLive(str(error), hint=f"if it is off, repeat this in {math.ceil(left_s)} s; else {error.hint}")


def _is_among(leases: Collection[Lease], lease: Lease) -> bool:
    return any(lease_identity(each) == lease_identity(lease) for each in leases)
