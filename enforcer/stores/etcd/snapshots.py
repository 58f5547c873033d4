# SPDX-License-Identifier: GPL-2.0-or-later
"""Two ways to read etcd's records at one revision, and to decode them.

``read_luns`` is for a caller that acquires or releases leases. It reads these LUNs, this node and the holders of leases
on them (``lun_records.py``). So it costs the same in a cluster of three nodes and of a thousand.

``read_overview`` is for a caller that needs everything. It uses the copy in memory (``record_cache.py``), and returns
the very same objects as long as nothing changes: to decode a thousand records costs more than to fetch them.

A record that cannot be read makes ``read_luns`` fail, so nothing is granted past it. In the overview, that of another
node gets a placeholder that frees nothing: a session and a lease count as live, a fencing fact as absent, a conflict as
unchanged.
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
from enforcer.stores.conflict_board import DoubleUse, HasConflicts
from enforcer.stores.contact import ContactTracker
from enforcer.stores.etcd.clean_releases import LunCleanReleases
from enforcer.stores.etcd.conflict_board import current_conflicts, read_conflict_record
from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.api import GRPC_OUT_OF_RANGE, Etcd, KeyValue, get, get_prefix
from enforcer.stores.etcd.lun_records import LunCopies, LunRecords
from enforcer.stores.etcd.record_cache import EtcdRecords, RecordCache
from enforcer.stores.etcd.records import (
    FenceRecord,
    KeyLayout,
    StoredLease,
    read_fence,
    read_holder,
    read_last_grant,
    read_lease,
    read_seen,
    unreadable,
)
from enforcer.stores.exclusion import AbsenceTimes, NodeLiveness
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

T = TypeVar("T")
MAX_LUNS = 4096  # whose holders are remembered
# A read with less time, such as a caller's last, says nothing of the store when it fails.
_MIN_MEANINGFUL_BUDGET_S = 1.0


@dataclass(frozen=True)
class EtcdSnapshot:
    """Leases at one revision, and the liveness of their holders."""

    revision: int
    stored: tuple[StoredLease, ...]
    present: Mapping[KeyValue, Holder]  # node/ records, read
    liveness: NodeLiveness
    clean_releases: tuple[LunCleanReleases, ...] = ()
    extra_records: tuple[KeyValue, ...] = ()  # other records that were asked for
    nodes: frozenset[str] = frozenset()  # those that ``read_luns`` has asked about
    luns: tuple[LunRecords, ...] = ()  # all that ``read_luns`` has read of them

    @cached_property
    def sessions(self) -> Mapping[str, KeyValue]:
        """The ``node/`` record of each node, by its name."""
        return {holder.node: pair for pair, holder in self.present.items()}

    @cached_property
    def held(self) -> tuple[HeldLease, ...]:
        found = (self.liveness.with_liveness(stored.lease) for stored in self.stored)
        return tuple(sorted(found, key=lambda h: (h.lease.resource, h.lease.holder.node)))


@dataclass(frozen=True)
class EtcdOverview:
    """All records at one moment. It implements ``StoreReader``."""

    snapshot: EtcdSnapshot  # with all leases
    conflicts: tuple[KeyValue, ...]
    # These are read when somebody asks. One that cannot be read blocks nobody else.
    seen: Callable[[], tuple[NodeRecord, ...]]  # what each node has published; whether it lives is not known here
    read_last_grants: Callable[[], tuple[tuple[str, str, int], ...]]  # LUN, node, token of the last grant
    posted_conflicts: Callable[[], tuple[DoubleUse, ...]]  # what stands on the board
    records: EtcdRecords | None = None
    seen_pairs: tuple[KeyValue, ...] = ()  # of ``seen``, in its order
    damaged: Mapping[str, str] = field(default_factory=dict)  # node -> a key of it that has a stand-in

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return (
            self.snapshot.held if lun is None else tuple(h for h in self.snapshot.held if h.lease.resource.lun == lun)
        )

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return {lun: (node, token) for lun, node, token in self.read_last_grants()}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return self._nodes

    @cached_property
    def _nodes(self) -> tuple[NodeRecord, ...]:
        present = dict(self.snapshot.liveness.present)
        holders = {s.lease.holder for s in self.snapshot.stored if s.lease.holder.node not in present}
        gone = {holder for holder in holders if holder.boot_id != UNREADABLE}
        seen = {}
        for record, pair in zip_longest(self.seen(), self.seen_pairs):
            holder, node, luns = record.holder, record.holder.node, record.luns
            if holder.boot_id == UNREADABLE:
                holder = present.get(node) or next((each for each in gone if each.node == node), holder)
            elif node in present and present[node].boot_id == UNREADABLE:
                present[node] = holder
            session = self.snapshot.sessions.get(node)
            # Its gate may have been detached between two sessions, when it could not publish that.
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


if TYPE_CHECKING:  # as a base class, it would give the field ``posted_conflicts`` an empty default
    _: type[HasConflicts] = EtcdOverview


class SnapshotReader:
    """The reader of one cluster's records.

    It remembers from one read to the next since when a node is absent.
    """

    def __init__(self, etcd: Etcd, layout: KeyLayout, copy: RecordCache, *, ttl_s: float, node: str = "") -> None:
        """Create the reader. ``node``: this node's name."""
        self._node = node
        self.contact = ContactTracker(ttl_s)
        self.copies = LunCopies(layout)
        self._etcd, self._layout, self._copy, self._deadlines = etcd, layout, copy, Deadlines(ttl_s)
        self._absences = AbsenceTimes(lasts_ns=int(ttl_s * SECOND_NS))
        self._leases = _RecordDecoder(partial(read_lease, layout), self._placeholder_lease)
        self._sessions = _RecordDecoder(
            partial(read_holder, layout, layout.nodes), partial(self._placeholder_holder, layout.nodes)
        )
        self._fences = _RecordDecoder(partial(read_fence, layout), self._placeholder_fence)
        self._last_grants = _RecordDecoder(partial(read_last_grant, layout), self._placeholder_last_grant)
        self._seen = _RecordDecoder(partial(_read_node_record, layout), partial(_placeholder_node, layout))
        self._conflicts: dict[str, KeyValue] = {}  # by key, as each could last be read
        self._holders: dict[str, set[str]] = {}  # by LUN, as it was last read
        self._last: tuple[EtcdRecords, EtcdOverview] | None = None

    async def read_luns(
        self,
        luns: Sequence[str],
        node: str,
        *,
        budget_s: float,
        to_grant: bool = False,
        nodes: Iterable[str] = (),
        keys: Sequence[str] = (),
        claims: Collection[Claim] | None = None,
    ) -> EtcdSnapshot:
        """Read the leases on these LUNs, and the liveness of their holders and of ``node``.

        Raises StoreUnavailable.

        ``to_grant``: with the records of clean releases. ``nodes`` and ``keys``: what else to read. ``claims``: records
        that have nothing to do with these may be left out.
        """
        layout, wanted_nodes = self._layout, {node, *nodes}.union(*(self._holders.get(lun, ()) for lun in luns))
        disks = {lun for lun in luns if to_grant and not is_name(lun)}
        end = asyncio.get_running_loop().time() + budget_s
        while True:  # until everybody who holds something is among those who were asked for
            names = sorted(wanted_nodes)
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
            if all(map(wanted_nodes.issuperset, holders.values())):
                self._note_holders(holders)
                present = {pair: read_holder(layout, layout.nodes, pair) for pair in _flat(sessions)}
                facts = [read_fence(layout, pair) for pair in _flat(fences)]
                liveness = self._liveness(asked_ns, chain(*everything.values()), present, facts)
                near = tuple(chain.from_iterable(each.leases(claims) for each in on_luns))
                released = tuple(each.clean_releases(claims) for each in on_luns if each.lun in disks)
                return EtcdSnapshot(
                    revision, near, present, liveness, released, asked, frozenset(wanted_nodes), on_luns
                )
            wanted_nodes.update(*holders.values())

    async def _read(
        self, luns: Sequence[str], with_cleans: Collection[str], more: Sequence[Json], budget_s: float
    ) -> tuple[int, tuple[LunRecords, ...], list[tuple[KeyValue, ...]]] | None:
        """Return the revision, the records of the LUNs, and the answers to ``more``.

        None if a cached copy does not help.
        """
        readings = self.copies.plan_reads(luns, with_cleans)
        ops = [op for each in readings for op in each.ops]
        try:
            with self._tracking_failures(budget_s):
                answer = await self._etcd.read([*ops, *more], budget_s=budget_s)
        except EtcdRefused as refused:
            if refused.code == GRPC_OUT_OF_RANGE and any(each.by_copy for each in readings):
                return None
            raise
        pages = iter(answer.pages)
        found = tuple(filter(None, (each.parse_answers(pages, self._etcd.base, answer.revision) for each in readings)))
        return (answer.revision, found, [page.pairs for page in pages]) if len(found) == len(luns) else None

    def _note_holders(self, holders: Mapping[str, set[str]]) -> None:
        """Remember the holders, so that the next read of these LUNs needs no second request."""
        for lun, nodes in holders.items():
            self._holders.pop(lun, None)
            if nodes:
                self._holders[lun] = nodes
        while len(self._holders) > MAX_LUNS:
            del self._holders[next(iter(self._holders))]

    async def read_overview(self, *, budget_s: float) -> EtcdOverview:
        """Read all records. Raises StoreUnavailable. ``budget_s`` is for each request."""
        asked_ns, layout = boot_ns(), self._layout
        with self._tracking_failures(budget_s):
            records = await self._copy.read(budget_s=budget_s)
        if self._last is not None and self._last[0] is records:
            before, self._absences = self._last[1], self._absences.after_unchanged_read(asked_ns)
            seen = before.snapshot.liveness
            steady_contact = self._record_contact(before.snapshot.sessions.get(self._node), asked_ns)
            if (seen.gone, seen.steady_contact) == (self._absences.gone(asked_ns, self._deadlines), steady_contact):
                return before
        sessions = layout.node_records(layout.nodes, records.below[layout.nodes])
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
        seens = layout.node_records(layout.seen_records, records.below[layout.seen_records])
        overview = EtcdOverview(
            EtcdSnapshot(records.revision, stored, present, self._liveness(asked_ns, stored, present, facts)),
            conflicts,
            partial(self._seen.read, seens),
            partial(self._last_grants.read, records.below[layout.last_grants]),
            partial(current_conflicts, layout, replace(records, below={**records.below, layout.conflicts: conflicts})),
            records,
            seens,
            damaged,
        )
        last_grants = (*records.below[layout.last_grants], *records.below[layout.last_name_grant])
        newest = max(last_grants, key=lambda pair: pair.mod_revision, default=None)
        if newest is not None and self._etcd.rollback_detector is not None:
            self._etcd.rollback_detector.record_seen_grant(newest.key, newest.mod_revision)
        self._last = records, overview
        return overview

    async def fences(self, *, budget_s: float) -> Mapping[tuple[str, str], str]:
        """Read the fencing facts, as ``LeaseStore.fences`` does.

        An unreadable lease does not prevent that. Raises StoreUnavailable.
        """
        records, layout = await self._copy.read(budget_s=budget_s), self._layout
        renewing = {(holder.node, holder.boot_id) for holder in self._sessions.read(records.below[layout.nodes])}
        facts = self._fences.read(records.below[layout.fences])
        return {x.boot: x.at for x in facts if not x.promised and not {x.boot, (x.boot[0], UNREADABLE)} & renewing}

    def _placeholder_holder(self, below: str, pair: KeyValue, at: int = 0) -> Holder:
        """Return a placeholder for the node in part ``at`` of an unreadable record's key.

        Raises StoreUnavailable for this node, which must know its own records.
        """
        node = _key_part(pair, below, at) or UNREADABLE
        if node == self._node:
            raise unreadable(pair.key)
        return Holder(node, UNREADABLE, "", after=())

    def _placeholder_lease(self, pair: KeyValue) -> StoredLease:
        lun, path = (_key_part(pair, self._layout.resources, at) for at in (0, 1))
        resource = ResourceId(lun, tuple(path.split("/")) if path else ())
        holder, token = self._placeholder_holder(self._layout.resources, pair, 2), self._etcd.base + pair.mod_revision
        return StoredLease(Lease(resource, Mode.EX, holder, token, ""), pair.key, pair.mod_revision)

    def _placeholder_fence(self, pair: KeyValue) -> FenceRecord:
        return FenceRecord((self._placeholder_holder(self._layout.fences, pair).node, UNREADABLE), "", promised=True)

    def _placeholder_last_grant(self, pair: KeyValue) -> tuple[str, str, int]:
        """Count an unreadable record as a grant to another node, so that the LUN's caches are dropped."""
        return _key_part(pair, self._layout.last_grants), "", self._etcd.base + pair.mod_revision

    def _read_conflicts(self, pairs: Sequence[KeyValue]) -> dict[str, str]:
        """Keep the readable conflict records. Return the keys of the others, by node."""
        damaged = {}
        for pair in pairs:
            try:
                read_conflict_record(self._layout, pair)
                self._conflicts[pair.key] = pair
            except StoreUnavailable:
                damaged[self._placeholder_holder(self._layout.conflicts, pair).node] = pair.key
        self._conflicts = {pair.key: self._conflicts[pair.key] for pair in pairs if pair.key in self._conflicts}
        return damaged

    def _liveness(
        self,
        asked_ns: int,
        stored: Iterable[StoredLease],
        present: Mapping[KeyValue, Holder],
        facts: Sequence[FenceRecord],
    ) -> NodeLiveness:
        """Return the liveness of the holders, by a read that began at ``asked_ns``."""
        live = {holder.node: holder for holder in present.values()}
        self._absences = self._absences.after_read(live, [s.lease.holder for s in stored], boot_ns(), asked_ns)
        gone = self._absences.gone(asked_ns, self._deadlines)
        own_session = next((pair for pair, holder in present.items() if holder.node == self._node), None)
        steady_contact = self._record_contact(own_session, asked_ns)
        fenced = {f.boot for f in facts if not f.promised}
        return NodeLiveness(live, fenced, gone, {f.boot for f in facts if f.promised}, steady_contact)

    def _record_contact(self, own_session: KeyValue | None, asked_ns: int) -> bool:
        self.contact.record_read(
            own_session.create_revision if own_session is not None else 0, age_ns=boot_ns() - asked_ns
        )
        return self.contact.is_steady

    @contextlib.contextmanager
    def _tracking_failures(self, budget_s: float) -> Iterator[None]:
        try:
            yield
        except StoreUnavailable:
            if budget_s >= _MIN_MEANINGFUL_BUDGET_S:
                self.contact.record_failure()
            raise


class _RecordDecoder(Generic[T]):
    """Decodes the records of one kind, each only once as long as it does not change."""

    def __init__(self, read: Callable[[KeyValue], T], stand_in: Callable[[KeyValue], T]) -> None:
        self._read, self._stand_in = read, stand_in
        self._pairs: tuple[KeyValue, ...] = ()
        self._found: tuple[T, ...] = ()

    def read(self, pairs: tuple[KeyValue, ...]) -> tuple[T, ...]:
        """Decode the records.

        Raises StoreUnavailable for one that cannot be read and has no placeholder.
        """
        if pairs is not self._pairs:
            known = {id(pair): found for pair, found in zip(self._pairs, self._found, strict=True)}
            found = tuple(known[id(pair)] if id(pair) in known else self._decode_one(pair) for pair in pairs)
            self._pairs, self._found = pairs, found
        return self._found

    def _decode_one(self, pair: KeyValue) -> T:
        try:
            return self._read(pair)
        except StoreUnavailable:
            return self._stand_in(pair)


def _key_part(pair: KeyValue, below: str, at: int = 0) -> str:
    return unquote(f"{pair.key.removeprefix(below)}//".split("/")[at], errors="surrogateescape")


def _placeholder_node(layout: KeyLayout, pair: KeyValue) -> NodeRecord:
    holder = Holder(_key_part(pair, layout.seen_records), UNREADABLE, "", after=())
    with contextlib.suppress(StoreUnavailable):
        holder = read_holder(layout, layout.seen_records, pair)
    return NodeRecord(holder, "", (), live=False, damaged=pair.key, luns_unknown=True)


def _read_node_record(layout: KeyLayout, pair: KeyValue) -> NodeRecord:
    luns, policy = read_seen(pair)
    return NodeRecord(read_holder(layout, layout.seen_records, pair), policy, luns, live=False)


def _flat(ranges: Iterable[tuple[KeyValue, ...]]) -> Iterable[KeyValue]:
    return (pair for found in ranges for pair in found)
