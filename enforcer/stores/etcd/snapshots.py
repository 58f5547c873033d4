# SPDX-License-Identifier: GPL-2.0-or-later
"""What etcd holds at one revision, in our words, read in one of two ways.

``around`` is for who wants to take or give back leases. It reads these LUNs, this node and the holders of leases on
them (``lun_records.py``). So it costs the same in a cluster of three nodes and of a thousand.

``overview`` is for who wants to know everything. It goes by the copy in memory (``record_copy.py``), and answers with
the very same objects as long as nothing changes: to read a thousand records costs more than to fetch them.

A record that cannot be read stops ``around``, so nothing is granted past it. In the overview, that of another node gets
a stand-in that frees nothing: a session and a lease count as live, a fencing fact as absent, a conflict as unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Generic, TypeVar
from urllib.parse import unquote

from enforcer.model.deadlines import SECOND_NS, Deadlines
from enforcer.model.disks.disk_facts import STATE
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import UNREADABLE, Claim, HeldLease, Holder, Lease, NodeRecord
from enforcer.model.lease_names import is_name
from enforcer.stores.attendance import Attendance
from enforcer.stores.board import DoubleUse, TellsUses
from enforcer.stores.claims import Absences, Witness
from enforcer.stores.etcd.board import read as read_uses
from enforcer.stores.etcd.board import uses
from enforcer.stores.etcd.cleans import OnLun
from enforcer.stores.etcd.connection.api import GRPC_OUT_OF_RANGE, Etcd, KeyValue, get, get_prefix
from enforcer.stores.etcd.connection.client import EtcdRefused, Json
from enforcer.stores.etcd.lun_records import LunCopies, LunRecords
from enforcer.stores.etcd.record_copy import RecordCopy, Records
from enforcer.stores.etcd.records import (
    Fence,
    Layout,
    StoredLease,
    read_fence,
    read_holder,
    read_lease,
    read_seen,
    read_turn,
    unreadable,
)
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

T = TypeVar("T")
MOST_LUNS = 4096  # whose holders are remembered
_FAIR_S = 1.0  # a read with less time, such as a caller's last, says nothing of the store when it fails


@dataclass(frozen=True)
class Snapshot:
    """Leases, and what is known of their holders."""

    revision: int
    stored: tuple[StoredLease, ...]
    present: Mapping[KeyValue, Holder]  # node/ records, read
    witness: Witness
    cleans: tuple[OnLun, ...] = ()
    more: tuple[KeyValue, ...] = ()  # other records that were asked for
    nodes: frozenset[str] = frozenset()  # those that ``around`` has asked about
    luns: tuple[LunRecords, ...] = ()  # all that ``around`` has read of them

    @cached_property
    def sessions(self) -> Mapping[str, KeyValue]:
        """Node name -> its node/ record."""
        return {holder.node: pair for pair, holder in self.present.items()}

    @cached_property
    def held(self) -> tuple[HeldLease, ...]:
        found = (self.witness.held(stored.lease) for stored in self.stored)
        return tuple(sorted(found, key=lambda h: (h.lease.resource, h.lease.holder.node)))


@dataclass(frozen=True)
class Overview:
    """Everything at one moment. It answers what the store is asked (``stores/interface.py``, Telling)."""

    now: Snapshot  # with all leases
    conflicts: tuple[KeyValue, ...]
    # These are read when somebody asks. One that cannot be read is in the way of nobody else.
    seen: Callable[[], tuple[NodeRecord, ...]]  # what each node has published; whether it lives is not known here
    turns: Callable[[], tuple[tuple[str, str, int], ...]]  # LUN, node, token of the last grant
    uses: Callable[[], tuple[DoubleUse, ...]]  # what stands on the board
    records: Records | None = None
    seen_pairs: tuple[KeyValue, ...] = ()  # of ``seen``, in its order
    damaged: Mapping[str, str] = field(default_factory=dict)  # node -> a key of it that has a stand-in

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return self.now.held if lun is None else tuple(h for h in self.now.held if h.lease.resource.lun == lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return {lun: (node, token) for lun, node, token in self.turns()}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return self._nodes

    @cached_property
    def _nodes(self) -> tuple[NodeRecord, ...]:
        present = dict(self.now.witness.present)
        holders = {s.lease.holder for s in self.now.stored if s.lease.holder.node not in present}
        gone = {holder for holder in holders if holder.boot_id != UNREADABLE}
        seen = {}
        for record, pair in zip_longest(self.seen(), self.seen_pairs):
            holder, node, luns = record.holder, record.holder.node, record.luns
            if holder.boot_id == UNREADABLE:
                holder = present.get(node) or next((each for each in gone if each.node == node), holder)
            elif node in present and present[node].boot_id == UNREADABLE:
                present[node] = holder
            session = self.now.sessions.get(node)
            # Its gate may have been detached between two sessions, when it could tell nobody.
            if node in self.damaged or (session and pair and pair.mod_revision < session.create_revision):
                luns = tuple(x for x in luns if not x.startswith(STATE))
            seen[holder] = record.policy_digest, luns, record.damaged
        live = set(present.values())
        known = live | gone | set(seen)
        known |= {Holder(node, UNREADABLE, "", ()) for node in self.damaged.keys() - {each.node for each in known}}
        found = []
        for holder in sorted(known, key=lambda h: (h.node, h.boot_id, h.session)):
            policy, luns, lost = seen.get(holder, ("", (), ""))
            damaged = lost or self.damaged.get(holder.node, "")
            found.append(NodeRecord(holder, policy, luns, holder in live, damaged, luns_unknown=bool(lost)))
        return tuple(found)


if TYPE_CHECKING:  # as a base class, it would give the field ``uses`` an empty default
    _: type[TellsUses] = Overview


class Snapshots:
    """Reads the records of one cluster. Since when a node is away, it remembers from one read to the next."""

    def __init__(self, etcd: Etcd, layout: Layout, copy: RecordCopy, *, ttl_s: float, node: str = "") -> None:
        """``node``: this one's name."""
        self._node = node
        self.attendance = Attendance(ttl_s)
        self.copies = LunCopies(layout)
        self._etcd, self._layout, self._copy, self._deadlines = etcd, layout, copy, Deadlines(ttl_s)
        self._absences = Absences(lasts_ns=int(ttl_s * SECOND_NS))
        self._leases = _Kind(partial(read_lease, layout), self._some_lease)
        self._sessions = _Kind(partial(read_holder, layout, layout.nodes), partial(self._somebody, layout.nodes))
        self._fences = _Kind(partial(read_fence, layout), self._no_fence)
        self._turns = _Kind(partial(read_turn, layout), self._foreign_turn)
        self._seen = _Kind(partial(_published, layout), partial(_unknown_node, layout))
        self._conflicts: dict[str, KeyValue] = {}  # by key, as each could last be read
        self._holders: dict[str, set[str]] = {}  # by LUN, as it was last read
        self._last: tuple[Records, Overview] | None = None

    async def around(
        self,
        luns: Sequence[str],
        node: str,
        *,
        budget_s: float,
        to_grant: bool = False,
        nodes: Iterable[str] = (),
        keys: Sequence[str] = (),
        claims: Collection[Claim] | None = None,
    ) -> Snapshot:
        """The leases on these LUNs, with what is known of their holders and of ``node``. Raises StoreUnavailable.

        ``to_grant``: with the records of clean releases. ``nodes`` and ``keys``: what else to read. ``claims``: records
        that have nothing to do with these may be left out.
        """
        layout, who = self._layout, {node, *nodes}.union(*(self._holders.get(lun, ()) for lun in luns))
        disks = {lun for lun in luns if to_grant and not is_name(lun)}
        end = asyncio.get_running_loop().time() + budget_s
        while True:  # until everybody who holds something is among those who were asked for
            names = sorted(who)
            ops = [*map(get, keys), *(get(layout.node(name)) for name in names)]
            ops += [get_prefix(layout.fences_of(name)) for name in names]
            asked_ns = boot_ns()
            answer = await self._read(luns, disks, ops, max(0.0, end - asyncio.get_running_loop().time()))
            if answer is None:
                self.copies.forget(luns)
                continue
            revision, on_luns, ranges = answer
            asked, ranges = tuple(_flat(ranges[: len(keys)])), ranges[len(keys) :]
            sessions, fences = ranges[: len(names)], ranges[len(names) :]
            everything = {each.lun: each.leases() for each in on_luns}
            holders = {lun: {s.lease.holder.node for s in stored} for lun, stored in everything.items()}
            if all(map(who.issuperset, holders.values())):
                self._note_holders(holders)
                present = {pair: read_holder(layout, layout.nodes, pair) for pair in _flat(sessions)}
                facts = [read_fence(layout, pair) for pair in _flat(fences)]
                witness = self._witness(asked_ns, chain(*everything.values()), present, facts)
                near = tuple(chain.from_iterable(each.leases(claims) for each in on_luns))
                released = tuple(each.released(claims) for each in on_luns if each.lun in disks)
                return Snapshot(revision, near, present, witness, released, asked, frozenset(who), on_luns)
            who.update(*holders.values())

    async def _read(
        self, luns: Sequence[str], with_cleans: Collection[str], more: Sequence[Json], budget_s: float
    ) -> tuple[int, tuple[LunRecords, ...], list[tuple[KeyValue, ...]]] | None:
        """The revision, the records of the LUNs, and the answers to ``more``. None if a copy does not help."""
        readings = self.copies.readings(luns, with_cleans)
        ops = [op for each in readings for op in each.ops]
        try:
            with self._attending(budget_s):
                answer = await self._etcd.read([*ops, *more], budget_s=budget_s)
        except EtcdRefused as refused:
            if refused.code == GRPC_OUT_OF_RANGE and any(each.by_copy for each in readings):
                return None
            raise
        pages = iter(answer.pages)
        found = tuple(filter(None, (each.records(pages, self._etcd.base, answer.revision) for each in readings)))
        return (answer.revision, found, [page.pairs for page in pages]) if len(found) == len(luns) else None

    def _note_holders(self, holders: Mapping[str, set[str]]) -> None:
        """Note whom the next read of these LUNs asks for at once. That only saves it a second request."""
        for lun, nodes in holders.items():
            self._holders.pop(lun, None)
            if nodes:
                self._holders[lun] = nodes
        while len(self._holders) > MOST_LUNS:
            del self._holders[next(iter(self._holders))]

    async def overview(self, *, budget_s: float) -> Overview:
        """All there is. Raises StoreUnavailable. ``budget_s`` is for each request."""
        asked_ns, layout = boot_ns(), self._layout
        with self._attending(budget_s):
            records = await self._copy.read(budget_s=budget_s)
        if self._last is not None and self._last[0] is records:
            before, self._absences = self._last[1], self._absences.unchanged(asked_ns)
            seen = before.now.witness
            watched = self._watched(before.now.sessions.get(self._node), asked_ns)
            if (seen.gone, seen.watched) == (self._absences.gone(asked_ns, self._deadlines), watched):
                return before
        sessions = layout.of_nodes(layout.nodes, records.below[layout.nodes])
        facts = self._fences.read(records.below[layout.fences])
        present = dict(zip(sessions, self._sessions.read(sessions), strict=True))
        stored = self._leases.read(records.below[layout.resources])
        for lun in self._holders.keys() - {each.lease.resource.lun for each in stored}:
            del self._holders[lun]
        damaged = self._read_conflicts(records.below[layout.conflicts])
        damaged |= {s.lease.holder.node: s.key for s in stored if s.lease.holder.boot_id == UNREADABLE}
        damaged |= {holder.node: pair.key for pair, holder in present.items() if holder.boot_id == UNREADABLE}
        fences = zip(records.below[layout.fences], facts, strict=True)
        damaged |= {fact.boot[0]: pair.key for pair, fact in fences if fact.boot[1] == UNREADABLE}
        conflicts = tuple(self._conflicts.values())
        seens = layout.of_nodes(layout.seens, records.below[layout.seens])
        overview = Overview(
            Snapshot(records.revision, stored, present, self._witness(asked_ns, stored, present, facts)),
            conflicts,
            partial(self._seen.read, seens),
            partial(self._turns.read, records.below[layout.turns]),
            partial(uses, layout, replace(records, below={**records.below, layout.conflicts: conflicts})),
            records,
            seens,
            damaged,
        )
        turns = (*records.below[layout.turns], *records.below[layout.names_turn])
        newest = max(turns, key=lambda pair: pair.mod_revision, default=None)
        if newest is not None and self._etcd.past is not None:
            self._etcd.past.saw_grant(newest.key, newest.mod_revision)
        self._last = records, overview
        return overview

    async def fences(self, *, budget_s: float) -> Mapping[tuple[str, str], str]:
        """See LeaseStore.fences. A lease that cannot be read is not in the way. Raises StoreUnavailable."""
        records, layout = await self._copy.read(budget_s=budget_s), self._layout
        renewing = {(holder.node, holder.boot_id) for holder in self._sessions.read(records.below[layout.nodes])}
        facts = self._fences.read(records.below[layout.fences])
        return {x.boot: x.at for x in facts if not x.promised and not {x.boot, (x.boot[0], UNREADABLE)} & renewing}

    def _somebody(self, below: str, pair: KeyValue, at: int = 0) -> Holder:
        """Name the node in part ``at`` of a key. Raises StoreUnavailable for this node, which must know its own."""
        node = _part(pair, below, at) or UNREADABLE
        if node == self._node:
            raise unreadable(pair.key)
        return Holder(node, UNREADABLE, "", after=())

    def _some_lease(self, pair: KeyValue) -> StoredLease:
        lun, path = (_part(pair, self._layout.resources, at) for at in (0, 1))
        resource = ResourceId(lun, tuple(path.split("/")) if path else ())
        holder, token = self._somebody(self._layout.resources, pair, 2), self._etcd.base + pair.mod_revision
        return StoredLease(Lease(resource, Mode.EX, holder, token, ""), pair.key, pair.mod_revision)

    def _no_fence(self, pair: KeyValue) -> Fence:
        return Fence((self._somebody(self._layout.fences, pair).node, UNREADABLE), "", promised=True)

    def _foreign_turn(self, pair: KeyValue) -> tuple[str, str, int]:
        """Count it as a grant to another node, so that the caches of the LUN are dropped."""
        return _part(pair, self._layout.turns), "", self._etcd.base + pair.mod_revision

    def _read_conflicts(self, pairs: Sequence[KeyValue]) -> dict[str, str]:
        """Keep the readable ones. Return the keys of the others, by node."""
        damaged = {}
        for pair in pairs:
            try:
                read_uses(self._layout, pair)
                self._conflicts[pair.key] = pair
            except StoreUnavailable:
                damaged[self._somebody(self._layout.conflicts, pair).node] = pair.key
        self._conflicts = {pair.key: self._conflicts[pair.key] for pair in pairs if pair.key in self._conflicts}
        return damaged

    def _witness(
        self,
        asked_ns: int,
        stored: Iterable[StoredLease],
        present: Mapping[KeyValue, Holder],
        facts: Sequence[Fence],
    ) -> Witness:
        """What is known of the holders, by a read that began at ``asked_ns``."""
        live = {holder.node: holder for holder in present.values()}
        self._absences = self._absences.noted(live, [s.lease.holder for s in stored], boot_ns(), asked_ns)
        gone = self._absences.gone(asked_ns, self._deadlines)
        own_session = next((pair for pair, holder in present.items() if holder.node == self._node), None)
        watched = self._watched(own_session, asked_ns)
        fenced = {f.boot for f in facts if not f.promised}
        return Witness(live, fenced, gone, {f.boot for f in facts if f.promised}, watched)

    def _watched(self, own_session: KeyValue | None, asked_ns: int) -> bool:
        self.attendance.read(own_session.create_revision if own_session is not None else 0, age_ns=boot_ns() - asked_ns)
        return self.attendance.watched

    @contextlib.contextmanager
    def _attending(self, budget_s: float) -> Iterator[None]:
        try:
            yield
        except StoreUnavailable:
            if budget_s >= _FAIR_S:
                self.attendance.missed()
            raise


class _Kind(Generic[T]):
    """The records of one kind. Each is read once, as long as it does not change."""

    def __init__(self, read: Callable[[KeyValue], T], stand_in: Callable[[KeyValue], T]) -> None:
        self._read, self._stand_in = read, stand_in
        self._pairs: tuple[KeyValue, ...] = ()
        self._found: tuple[T, ...] = ()

    def read(self, pairs: tuple[KeyValue, ...]) -> tuple[T, ...]:
        """Raises StoreUnavailable for one that cannot be read and has no stand-in."""
        if pairs is not self._pairs:
            known = {id(pair): found for pair, found in zip(self._pairs, self._found, strict=True)}
            found = tuple(known[id(pair)] if id(pair) in known else self._one(pair) for pair in pairs)
            self._pairs, self._found = pairs, found
        return self._found

    def _one(self, pair: KeyValue) -> T:
        try:
            return self._read(pair)
        except StoreUnavailable:
            return self._stand_in(pair)


def _part(pair: KeyValue, below: str, at: int = 0) -> str:
    return unquote(f"{pair.key.removeprefix(below)}//".split("/")[at], errors="surrogateescape")


def _unknown_node(layout: Layout, pair: KeyValue) -> NodeRecord:
    holder = Holder(_part(pair, layout.seens), UNREADABLE, "", after=())
    with contextlib.suppress(StoreUnavailable):
        holder = read_holder(layout, layout.seens, pair)
    return NodeRecord(holder, "", (), live=False, damaged=pair.key, luns_unknown=True)


def _published(layout: Layout, pair: KeyValue) -> NodeRecord:
    luns, policy = read_seen(pair)
    return NodeRecord(read_holder(layout, layout.seens, pair), policy, luns, live=False)


def _flat(ranges: Iterable[tuple[KeyValue, ...]]) -> Iterable[KeyValue]:
    return (pair for found in ranges for pair in found)
