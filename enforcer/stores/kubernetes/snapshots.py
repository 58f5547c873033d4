# SPDX-License-Identifier: GPL-2.0-or-later
"""Snapshots of the store: a full one for a person who asks, and a partial one for the daemon's round.

The round would cost the API server a list of all leases from each node. So it goes by what this node has last read or
written, and a *sweep* reads that again every 30 s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from enforcer.model.disks.volumes import WISHES, is_volume
from enforcer.model.lease import UNREADABLE, HeldLease, Holder, Lease, Liveness, NodeRecord
from enforcer.model.lease_names import is_name
from enforcer.stores.conflict_board import DoubleUse, HasConflicts
from enforcer.stores.exclusion import NodeLiveness, may_take_over
from enforcer.stores.kubernetes.nodes.neighbours import NeighbourTracker
from enforcer.stores.kubernetes.nodes.readiness import is_deposed
from enforcer.stores.kubernetes.objects import texts
from enforcer.stores.kubernetes.own_leases import OwnLeaseSync
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession, StoreState, lease_identity, oldest_leases
from enforcer.stores.retired_names import _HasRetiredNodes
from enforcer.util.clock import boot_ns

SWEEP_S = 30.0


@dataclass(frozen=True, slots=True)
class KubernetesSnapshot(HasConflicts):
    """A snapshot of the store. It implements ``StoreReader`` and ``HasConflicts``."""

    held: tuple[HeldLease, ...]
    records: tuple[NodeRecord, ...]
    conflicts: tuple[DoubleUse, ...]

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return self.held if lun is None else tuple(held for held in self.held if held.lease.resource.lun == lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        leases = sorted((held.lease for held in self.held), key=lambda lease: lease.token)
        return {x.resource.lun: (x.holder.node, x.token) for x in leases if not is_name(x.resource.lun)}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return self.records

    def posted_conflicts(self) -> tuple[DoubleUse, ...]:
        return self.conflicts


@dataclass(frozen=True, slots=True)
class _FullSnapshot(KubernetesSnapshot, _HasRetiredNodes):
    """A snapshot of all records, which also has the other names of retired nodes."""

    sessions: Sequence[NodeSession]

    def retired_nodes(self) -> Sequence[NodeRecord]:
        listed = {each.holder.node for each in self.records}
        found = []
        for session in (each for each in self.sessions if each.retired and each.holder.node not in listed):
            with suppress(KeyError, TypeError):  # then its other names excuse nothing
                found.append(NodeRecord(session.holder, "", texts(session.stored.spec["names"]), live=False))
        return found


class KubernetesReader:
    """Takes snapshots of the store. Every method raises StoreUnavailable."""

    def __init__(self, parts: StoreParts, own_leases: OwnLeaseSync, neighbours: NeighbourTracker) -> None:
        self._parts, self._own_leases, self._neighbours = parts, own_leases, neighbours
        self._state = StoreState()
        self._next_ns, self._since_ns = 0, 0  # of the next sweep, and of the keeper's contact at the last one
        self._sessions_read: set[str] = set()  # the nodes whose sessions were read since the last sweep
        self.sweeps = 0  # counts them

    async def read_all(self) -> KubernetesSnapshot:
        """List all records."""
        parts = self._parts
        state = await parts.stops.read()
        leases = await parts.disk_leases.list_for_display()
        records, sessions = await parts.own.list_records(lenient=True), await parts.sessions.read_all(lenient=True)
        return await self._make_full_snapshot(leases, records, sessions, state)

    async def _make_full_snapshot(
        self, leases: Sequence[Lease], records: Sequence[NodeDisk], sessions: Sequence[NodeSession], state: StoreState
    ) -> KubernetesSnapshot:
        parts = self._parts
        copies = [lease for each in records for lun in each.copies for lease in each.copies_on(lun, state)]
        await parts.sessions.apply_taints({lease.holder.node for lease in (*leases, *copies)})
        liveness = parts.with_own_proof(parts.sessions.known_liveness(session.holder.node for session in sessions))
        holders = {each.holder.node: each.holder for each in records if each.holder.boot_id}
        holders |= {each.holder.node: each.holder for each in sessions if each.holder.boot_id and not each.retired}
        published = {each.holder.node: each for each in records}
        nodes = tuple(_node_record(holder, published.get(node), liveness) for node, holder in sorted(holders.items()))
        held = await asyncio.to_thread(_held_leases, leases, copies, liveness)
        return _FullSnapshot(held, nodes, _current_conflicts(records, liveness), sessions)

    async def read_lun(self, lun: str) -> tuple[HeldLease, ...]:
        """Read the leases on one LUN."""
        parts = self._parts
        async with parts.disk_leases.locked([lun]):
            leases = disk.leases if (disk := await parts.disk_leases.get(lun)) else ()
            copies = await parts.leases_only_in_copies(lun, leases, await parts.stops.read())
        return _held_leases(
            leases, copies, await parts.read_liveness({lease.holder.node for lease in (*leases, *copies)})
        )

    async def read_nearby(self) -> KubernetesSnapshot:
        """Take a snapshot of this node's leases, of those that have refused it, and of its neighbours.

        Raises StoreStopped.
        """
        parts, since_ns = self._parts, self._parts.readiness.reached_since_ns()
        is_uncertain = not since_ns or since_ns != self._since_ns or parts.disk_leases.unanswered
        if is_uncertain or boot_ns() >= self._next_ns or await self._is_handing_over():
            self._next_ns, parts.disk_leases.unanswered = 0, False
            await self._sweep()
            self._next_ns, self._since_ns = boot_ns() + int(SWEEP_S * 1e9), since_ns
        while unread_nodes := self._relevant_records(await parts.own.read())[2] - self._sessions_read:
            await parts.sessions.read_liveness(unread_nodes)
            self._sessions_read |= unread_nodes
        mine = await parts.own.read()
        leases, copies, nodes = self._relevant_records(mine)
        known = parts.sessions.known_liveness([*nodes, parts.me.node])
        liveness = NodeLiveness({**known.present, parts.me.node: parts.me}, known.fenced)
        records = [mine, *self._neighbours.records.values()]
        node_records = tuple(_node_record(each.holder, each, liveness) for each in records if each.holder.boot_id)
        return KubernetesSnapshot(
            _held_leases(leases, copies, liveness), node_records, _current_conflicts(records, liveness)
        )

    def sweep_soon(self) -> None:
        """Sweep in the next round."""
        self._next_ns = 0

    async def _sweep(self) -> None:
        parts, known = self._parts, self._parts.disk_leases.known
        session = await parts.readiness.own_session()
        mine = await parts.own.read(anew=True)
        self._state = await parts.readiness.state()
        for lun, disk in list(known.items()):
            if lun not in mine.sees and lun != WISHES and not any(map(parts.own.is_mine, disk.leases)):
                del known[lun]
        await self._own_leases.check(self._state, fenced=is_deposed(parts.me, session))
        sessions_read: Collection[str] = ()
        if session is not None and session.holder == parts.me:
            await self._neighbours.refresh()
            sessions_read = self._neighbours.absence_by_node
        self._sessions_read = set(sessions_read)
        self.sweeps += 1
        await parts.disk_leases.trim()

    async def _is_handing_over(self) -> bool:
        """Return True if a hand-over is wished for or under way.

        A guest that moves with its logical volume cannot wait for a sweep. So their holders read the wishes.
        """
        disks = self._parts.disk_leases
        leases = [lease for disk in disks.known.values() for lease in disk.leases if self._parts.own.is_mine(lease)]
        if not any(is_volume(lease.resource) or lease.resource.lun == WISHES for lease in leases):
            return False
        async with disks.locked([WISHES]):
            if wishes := await disks.get(WISHES):
                disks.known[WISHES] = wishes
        return wishes is not None or any(lease.handover for lease in leases)

    def _relevant_records(self, mine: NodeDisk) -> tuple[list[Lease], list[Lease], set[str]]:
        """Return the leases and copies that concern this node, and the other nodes in them.

        A fellow reader does not concern it.
        """
        parts, known, neighbours = self._parts, self._parts.disk_leases.known, self._neighbours.records
        leases = [lease for disk in known.values() for lease in disk.leases]
        ours = {lease.resource for lease in leases if parts.own.is_mine(lease) and not lease.handover}
        leases = [x for x in leases if parts.own.is_mine(x) or x.resource not in ours or x.resource.lun == WISHES]
        unread = mine.sees - known.keys()
        copies = [
            x
            for each in neighbours.values()
            for lun in each.copies.keys() & unread
            for x in each.copies_on(lun, self._state)
        ]
        return leases, copies, {*neighbours, *(lease.holder.node for lease in leases)} - {parts.me.node}


def _held_leases(leases: Collection[Lease], copies: Iterable[Lease], liveness: NodeLiveness) -> tuple[HeldLease, ...]:
    """Merge leases and copies, each with its holder's liveness.

    A copy counts where the DiskLease lacks it, unless it may have been taken over: its holder is silent.
    """
    stored = {lease_identity(lease) for lease in leases}
    only_copied = (liveness.with_liveness(lease) for lease in copies if lease_identity(lease) not in stored)
    found = [
        *map(liveness.with_liveness, oldest_leases(leases)),
        *(held for held in only_copied if not may_take_over(held)),
    ]
    return tuple(sorted(found, key=lambda held: lease_identity(held.lease)))


def _node_record(holder: Holder, record: NodeDisk | None, liveness: NodeLiveness) -> NodeRecord:
    live = liveness.present.get(holder.node)
    if record and record.holder.boot_id == UNREADABLE:
        return NodeRecord(live or holder, "", (), bool(live), "its NodeDisk", luns_unknown=True)
    policy, entries = (record.policy, record.entries) if record else ("", ())
    damaged = "its NodeSession" if live and live.boot_id == UNREADABLE else ""
    has_rebooted = bool(live and record and live.boot_id not in (record.holder.boot_id, UNREADABLE))
    return NodeRecord(live or holder, policy, entries, bool(live), damaged, of_earlier_boot=has_rebooted)


def _current_conflicts(records: Iterable[NodeDisk], liveness: NodeLiveness) -> tuple[DoubleUse, ...]:
    over = (Liveness.FENCED, Liveness.REBOOTED)
    uses = (use for record in records for use in record.uses)
    return tuple(use for use in uses if liveness.liveness(Holder(use.node, use.boot_id, "")) not in over)
