# SPDX-License-Identifier: GPL-2.0-or-later
"""Looks at the store: at all of it for a person who asks, and at what concerns this node for the daemon's round.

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
from enforcer.stores.board import DoubleUse, TellsUses
from enforcer.stores.claims import Witness, may_take_over
from enforcer.stores.kubernetes.nodes.neighbours import Neighbours
from enforcer.stores.kubernetes.nodes.standing import is_deposed
from enforcer.stores.kubernetes.objects import texts
from enforcer.stores.kubernetes.own_leases import OwnLeases
from enforcer.stores.kubernetes.parts import Parts
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession, StoreState, oldest, place
from enforcer.stores.retired_names import _TellsRetired
from enforcer.util.clock import boot_ns

SWEEP_S = 30.0


@dataclass(frozen=True, slots=True)
class Look(TellsUses):
    """See Telling and TellsUses."""

    held: tuple[HeldLease, ...]
    records: tuple[NodeRecord, ...]
    posted: tuple[DoubleUse, ...]

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return self.held if lun is None else tuple(held for held in self.held if held.lease.resource.lun == lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        leases = sorted((held.lease for held in self.held), key=lambda lease: lease.token)
        return {x.resource.lun: (x.holder.node, x.token) for x in leases if not is_name(x.resource.lun)}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return self.records

    def uses(self) -> tuple[DoubleUse, ...]:
        return self.posted


@dataclass(frozen=True, slots=True)
class _WholeLook(Look, _TellsRetired):
    """It tells the other names of retired nodes too: see ``stores/retired_names.py``."""

    sessions: Sequence[NodeSession]

    def retired(self) -> Sequence[NodeRecord]:
        listed = {each.holder.node for each in self.records}
        found = []
        for session in (each for each in self.sessions if each.retired and each.holder.node not in listed):
            with suppress(KeyError, TypeError):  # then its other names excuse nothing
                found.append(NodeRecord(session.holder, "", texts(session.stored.spec["names"]), live=False))
        return found


class Looks:
    """Every method raises StoreUnavailable."""

    def __init__(self, parts: Parts, own_leases: OwnLeases, neighbours: Neighbours) -> None:
        self._parts, self._own_leases, self._neighbours = parts, own_leases, neighbours
        self._state = StoreState()
        self._next_ns, self._since_ns = 0, 0  # of the next sweep, and of the keeper's contact at the last one
        self._heard: set[str] = set()  # the nodes whose sessions were read since the last sweep
        self.sweeps = 0  # counts them

    async def everything(self) -> Look:
        """List all records."""
        parts = self._parts
        state = await parts.stops.read()
        leases = await parts.disk_leases.for_people()
        records, sessions = await parts.own.others(lenient=True), await parts.sessions.all(lenient=True)
        return await self._whole(leases, records, sessions, state)

    async def _whole(
        self, leases: Sequence[Lease], records: Sequence[NodeDisk], sessions: Sequence[NodeSession], state: StoreState
    ) -> Look:
        parts = self._parts
        copies = [lease for each in records for lun in each.copies for lease in each.copies_on(lun, state)]
        await parts.sessions.heed_taints({lease.holder.node for lease in (*leases, *copies)})
        witness = parts.with_me(parts.sessions.known(session.holder.node for session in sessions))
        holders = {each.holder.node: each.holder for each in records if each.holder.boot_id}
        holders |= {each.holder.node: each.holder for each in sessions if each.holder.boot_id and not each.retired}
        published = {each.holder.node: each for each in records}
        nodes = tuple(_node(holder, published.get(node), witness) for node, holder in sorted(holders.items()))
        held = await asyncio.to_thread(_held, leases, copies, witness)
        return _WholeLook(held, nodes, _uses(records, witness), sessions)

    async def on(self, lun: str) -> tuple[HeldLease, ...]:
        """Read the leases on one LUN."""
        parts = self._parts
        async with parts.disk_leases.turn([lun]):
            leases = disk.leases if (disk := await parts.disk_leases.get(lun)) else ()
            copies = await parts.only_copied(lun, leases, await parts.stops.read())
        return _held(leases, copies, await parts.witness({lease.holder.node for lease in (*leases, *copies)}))

    async def nearby(self) -> Look:
        """Tell of this node's leases, of those that have refused it, and of its neighbours. Raises StoreStopped."""
        parts, since_ns = self._parts, self._parts.standing.reached_since_ns()
        troubled = not since_ns or since_ns != self._since_ns or parts.disk_leases.unanswered
        if troubled or boot_ns() >= self._next_ns or await self._is_handing_over():
            self._next_ns, parts.disk_leases.unanswered = 0, False
            await self._sweep()
            self._next_ns, self._since_ns = boot_ns() + int(SWEEP_S * 1e9), since_ns
        while unheard := self._near(await parts.own.read())[2] - self._heard:
            await parts.sessions.witness(unheard)
            self._heard |= unheard
        mine = await parts.own.read()
        leases, copies, nodes = self._near(mine)
        known = parts.sessions.known([*nodes, parts.me.node])
        witness = Witness({**known.present, parts.me.node: parts.me}, known.fenced)
        records = [mine, *self._neighbours.records.values()]
        told = tuple(_node(each.holder, each, witness) for each in records if each.holder.boot_id)
        return Look(_held(leases, copies, witness), told, _uses(records, witness))

    def sweep_soon(self) -> None:
        """Sweep in the next round."""
        self._next_ns = 0

    async def _sweep(self) -> None:
        parts, known = self._parts, self._parts.disk_leases.known
        session = await parts.standing.own_session()
        mine = await parts.own.read(anew=True)
        self._state = await parts.standing.state()
        for lun, disk in list(known.items()):
            if lun not in mine.sees and lun != WISHES and not any(map(parts.own.is_mine, disk.leases)):
                del known[lun]
        await self._own_leases.check(self._state, fenced=is_deposed(parts.me, session))
        heard: Collection[str] = ()
        if session is not None and session.holder == parts.me:
            await self._neighbours.refresh()
            heard = self._neighbours.heard
        self._heard = set(heard)
        self.sweeps += 1
        await parts.disk_leases.trim()

    async def _is_handing_over(self) -> bool:
        """A guest that moves with its logical volume cannot wait for a sweep. So their holders read the wishes."""
        disks = self._parts.disk_leases
        leases = [lease for disk in disks.known.values() for lease in disk.leases if self._parts.own.is_mine(lease)]
        if not any(is_volume(lease.resource) or lease.resource.lun == WISHES for lease in leases):
            return False
        async with disks.turn([WISHES]):
            if wishes := await disks.get(WISHES):
                disks.known[WISHES] = wishes
        return wishes is not None or any(lease.handover for lease in leases)

    def _near(self, mine: NodeDisk) -> tuple[list[Lease], list[Lease], set[str]]:
        """The leases and copies that concern this node, and the other nodes in them. A fellow reader does not."""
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


def _held(leases: Collection[Lease], copies: Iterable[Lease], witness: Witness) -> tuple[HeldLease, ...]:
    """A copy counts where the DiskLease lacks it, unless it may have been taken over: its holder is silent."""
    there = {place(lease) for lease in leases}
    only_copied = (witness.held(lease) for lease in copies if place(lease) not in there)
    found = [*map(witness.held, oldest(leases)), *(held for held in only_copied if not may_take_over(held))]
    return tuple(sorted(found, key=lambda held: place(held.lease)))


def _node(holder: Holder, record: NodeDisk | None, witness: Witness) -> NodeRecord:
    live = witness.present.get(holder.node)
    if record and record.holder.boot_id == UNREADABLE:
        return NodeRecord(live or holder, "", (), bool(live), "its NodeDisk", luns_unknown=True)
    policy, entries = (record.policy, record.entries) if record else ("", ())
    damaged = "its NodeSession" if live and live.boot_id == UNREADABLE else ""
    return NodeRecord(live or holder, policy, entries, bool(live), damaged)


def _uses(records: Iterable[NodeDisk], witness: Witness) -> tuple[DoubleUse, ...]:
    over = (Liveness.FENCED, Liveness.REBOOTED)
    uses = (use for record in records for use in record.uses)
    return tuple(use for use in uses if witness.liveness(Holder(use.node, use.boot_id, "")) not in over)
