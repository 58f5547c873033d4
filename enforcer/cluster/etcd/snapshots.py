# SPDX-License-Identifier: GPL-2.0-or-later
"""What etcd holds at one revision, in our words, read in one of two ways.

``around`` is for who wants to take or give back leases. It reads these LUNs, this node and the holders of leases on
them, each time anew. So it costs the same in a cluster of three nodes and of a thousand.

``overview`` is for who wants to know everything. It goes by the copy in memory (``record_copy.py``), and answers with
the very same objects as long as nothing changes: to read a thousand records costs more than to fetch them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Generic, TypeVar

from enforcer.cluster.attendance import Attendance
from enforcer.cluster.board import DoubleUse
from enforcer.cluster.claims import Absences, Witness
from enforcer.cluster.etcd import cleans
from enforcer.cluster.etcd.api import Etcd, KeyValue, get, get_prefix
from enforcer.cluster.etcd.board import uses
from enforcer.cluster.etcd.cleans import OnLun
from enforcer.cluster.etcd.record_copy import RecordCopy, Records
from enforcer.cluster.etcd.records import (
    Fence,
    Layout,
    StoredLease,
    read_fence,
    read_holder,
    read_lease,
    read_seen,
    read_turn,
)
from enforcer.model.clock import boot_ns
from enforcer.model.deadlines import SECOND_NS, Deadlines
from enforcer.model.errors import StoreUnavailable
from enforcer.model.lease import HeldLease, Holder, Lease, NodeRecord
from enforcer.model.lease_names import is_name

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
    """Everything at one moment. It answers what the store is asked (``cluster/store.py``, Telling)."""

    now: Snapshot  # with all leases
    conflicts: tuple[KeyValue, ...]
    # These are read when somebody asks. One that cannot be read is in the way of nobody else.
    seen: Callable[[], tuple[NodeRecord, ...]]  # what each node has published; whether it lives is not known here
    turns: Callable[[], tuple[tuple[str, str, int], ...]]  # LUN, node, token of the last grant
    uses: Callable[[], tuple[DoubleUse, ...]]  # what stands on the board
    records: Records | None = None

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return self.now.held if lun is None else tuple(h for h in self.now.held if h.lease.resource.lun == lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return {lun: (node, token) for lun, node, token in self.turns()}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return self._nodes

    @cached_property
    def _nodes(self) -> tuple[NodeRecord, ...]:
        present = self.now.witness.present
        seen = {record.holder: record for record in self.seen()}
        live = set(present.values())
        gone = {s.lease.holder for s in self.now.stored if s.lease.holder.node not in present}
        silent = set(seen) - live - gone  # gone, and holding nothing; or back, and not at work yet
        return tuple(
            NodeRecord(holder, seen[holder].policy_digest, seen[holder].luns, holder in live)
            if holder in seen
            else NodeRecord(holder, "", (), holder in live)
            for holder in sorted(live | gone | silent, key=lambda h: (h.node, h.boot_id, h.session))
        )


class Snapshots:
    """Reads the records of one cluster. Since when a node is away, it remembers from one read to the next."""

    def __init__(self, etcd: Etcd, layout: Layout, copy: RecordCopy, *, ttl_s: float, node: str = "") -> None:
        """``node``: this one's name."""
        self._node = node
        self.attendance = Attendance(ttl_s)
        self._etcd, self._layout, self._copy, self._deadlines = etcd, layout, copy, Deadlines(ttl_s)
        self._absences = Absences(lasts_ns=int(ttl_s * SECOND_NS))
        self._leases = _Kind(lambda pair: read_lease(layout, pair))
        self._sessions = _Kind(lambda pair: read_holder(layout, layout.nodes, pair))
        self._fences = _Kind(lambda pair: read_fence(layout, pair))
        self._turns = _Kind(lambda pair: read_turn(layout, pair))
        self._seen = _Kind(lambda pair: _published(layout, pair))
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
    ) -> Snapshot:
        """The leases on these LUNs, with what is known of their holders and of ``node``. Raises StoreUnavailable.

        ``to_grant``: with the records of clean releases. ``nodes`` and ``keys``: what else to read.
        """
        layout, who = self._layout, {node, *nodes}.union(*(self._holders.get(lun, ()) for lun in luns))
        disks = [lun for lun in luns if to_grant and not is_name(lun)]
        end = asyncio.get_running_loop().time() + budget_s
        while True:  # until everybody who holds something is among those who were asked for
            names = sorted(who)
            ops = [get(layout.node(name)) for name in names]
            ops += [get_prefix(layout.fences_of(name)) for name in names]
            ops += [get_prefix(layout.subtree(lun)) for lun in luns]
            asked_ns, left_s = boot_ns(), max(0.0, end - asyncio.get_running_loop().time())
            with self._attending(left_s):
                answer = await self._etcd.read([*map(get, keys), *ops, *cleans.reads(layout, disks)], budget_s=left_s)
            asked, ranges = tuple(_flat(answer.ranges[: len(keys)])), answer.ranges[len(keys) :]
            sessions, fences, more = ranges[: len(names)], ranges[len(names) : 2 * len(names)], ranges[len(ops) :]
            stored = tuple(read_lease(layout, pair) for pair in _flat(ranges[2 * len(names) : len(ops)]))
            if who.issuperset(s.lease.holder.node for s in stored):
                self._note_holders(luns, (s.lease for s in stored))
                present = {pair: read_holder(layout, layout.nodes, pair) for pair in _flat(sessions)}
                facts = [read_fence(layout, pair) for pair in _flat(fences)]
                witness = self._witness(asked_ns, stored, present, facts)
                released = tuple(map(cleans.read, disks, more[::2], more[1::2]))
                return Snapshot(answer.revision, stored, present, witness, released, asked, frozenset(who))
            who.update(s.lease.holder.node for s in stored)

    def _note_holders(self, luns: Sequence[str], leases: Iterable[Lease]) -> None:
        """Note whom the next read of these LUNs asks for at once. That only saves it a second request."""
        for lun in luns:
            self._holders.pop(lun, None)
        for lease in leases:
            self._holders.setdefault(lease.resource.lun, set()).add(lease.holder.node)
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
            watched = self._watched(before.now.sessions.get(self._node))
            if (seen.gone, seen.watched) == (self._absences.gone(boot_ns(), self._deadlines), watched):
                return before
        sessions = records.below[layout.nodes]
        facts = self._fences.read(records.below[layout.fences])
        present = dict(zip(sessions, self._sessions.read(sessions), strict=True))
        stored = self._leases.read(records.below[layout.resources])
        overview = Overview(
            Snapshot(records.revision, stored, present, self._witness(asked_ns, stored, present, facts)),
            records.below[layout.conflicts],
            partial(self._seen.read, records.below[layout.seens]),
            partial(self._turns.read, records.below[layout.turns]),
            partial(uses, layout, records),
            records,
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
        return {fact.boot: fact.at for fact in facts if not fact.promised and fact.boot not in renewing}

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
        gone = self._absences.gone(boot_ns(), self._deadlines)
        watched = self._watched(next((pair for pair, holder in present.items() if holder.node == self._node), None))
        fenced = {f.boot for f in facts if not f.promised}
        return Witness(live, fenced, gone, {f.boot for f in facts if f.promised}, watched)

    def _watched(self, own_session: KeyValue | None) -> bool:
        self.attendance.read(own_session.create_revision if own_session is not None else 0)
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

    def __init__(self, read: Callable[[KeyValue], T]) -> None:
        self._read = read
        self._pairs: tuple[KeyValue, ...] = ()
        self._found: tuple[T, ...] = ()

    def read(self, pairs: tuple[KeyValue, ...]) -> tuple[T, ...]:
        """Raises StoreUnavailable for one that cannot be read."""
        if pairs is not self._pairs:
            known = {id(pair): found for pair, found in zip(self._pairs, self._found, strict=True)}
            found = tuple(known[id(pair)] if id(pair) in known else self._read(pair) for pair in pairs)
            self._pairs, self._found = pairs, found
        return self._found


def _published(layout: Layout, pair: KeyValue) -> NodeRecord:
    luns, policy = read_seen(pair)
    return NodeRecord(read_holder(layout, layout.seens, pair), policy, luns, live=False)


def _flat(ranges: Iterable[tuple[KeyValue, ...]]) -> Iterable[KeyValue]:
    return (pair for found in ranges for pair in found)
