# SPDX-License-Identifier: GPL-2.0-or-later
"""Refuses a new lease on a disk that another node uses without one. Nothing here permits a use.

The last round reports such uses, so an ordinary grant asks the store nothing more. A refusal always goes by a new
read. So does a grant if that round is old, or if this node had not listed the LUN by then: only a node that sees the
LUN listed is sure to keep its lease while it uses the disk (``LocalLeases``).

A node that has moved to another store may use each LUN that it listed, until it returns or is retired.
A live node from before 0.6.0 counts as a user of each LUN that it lists, until it is upgraded, silent or fenced.
A node whose record cannot be read may use any disk, until it writes the record again, or is retired.
A store that finds uses by itself raises for such a record, and only for the LUNs in question.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from shlex import quote
from typing import NamedTuple

from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_content import has_claim_of_boot
from enforcer.model.disks.disk_facts import MOVED, UnleasedUse, has_boot_claims, too_old_version, uses_in
from enforcer.model.disks.resource import Mode, ResourceId, ResourceSet
from enforcer.model.lease import (
    SELF_FENCING,
    UNREADABLE,
    Denied,
    HeldLease,
    Holder,
    Lease,
    LeaseStatus,
    Liveness,
    NodeRecord,
)
from enforcer.model.request_clock import during
from enforcer.model.reservations.roster import Boot, RosterRole, boot_of
from enforcer.model.steps import STORE
from enforcer.model.store_moves import VIEW_VALID_S, remedy_to_follow
from enforcer.model.versions import UPGRADE_FIRST
from enforcer.storage.identity.names import is_node_only
from enforcer.stores.interface import FindsUnleasedUses, LeaseStore
from enforcer.stores.refusals import fence_command
from enforcer.stores.rosters import HasRosters
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError


class _UnknownUsesError(EnforcerError):
    """A node's uses cannot be read."""


class _PeerMovedError(EnforcerError):
    """A node leases the disk in another store."""


class _PeerUse(NamedTuple):
    holder: Holder
    live: bool
    resource: ResourceId
    system: bool
    old_version: str = ""  # of a node from before 0.6.0, which only lists the LUN

    def as_lease(self) -> HeldLease:
        lease = Lease(self.resource, Mode.EX, self.holder, 0, "")
        return HeldLease(lease, Liveness.LIVE if self.live else Liveness.STRANDED)


class PeerUses:
    """Tracks the disks that other nodes use without a lease.

    All methods run on the daemon's loop. If the store does not answer, the result is a refusal.
    """

    def __init__(self, store: LeaseStore, me: Holder, other_nodes: OtherNodes) -> None:
        self._store = store
        self._me = me
        self._other_nodes = other_nodes
        self._search = store if isinstance(store, FindsUnleasedUses) else None
        self._records: Sequence[NodeRecord] = ()
        self._parsed: dict[int, frozenset[UnleasedUse]] = {}  # by the id of the entries in ``_records``
        self._by_lun: dict[str, list[_PeerUse]] = {}
        self._listed = frozenset[str]()  # by this node, in the same read
        self._moved: dict[str, str] = {}  # LUN -> a node that has moved
        self._too_old: dict[int, str] = {}  # their versions, by the id of the entries in ``_records``
        self._asked_ns = -math.inf
        self._all_known = True
        self._self_fenced = set[_PeerUse]()  # of silent nodes, which had leased them and could not say so any more

    def update(self, records: Sequence[NodeRecord], asked_ns: int) -> None:
        """Update the uses from the records of all nodes.

        ``asked_ns``: the boot clock before the records were requested.
        """
        self._asked_ns = asked_ns
        if records is not self._records or not self._all_known:
            self._all_known = not any(x.luns_unknown for x in records)
        records = self._with_last_readable(records)
        if records == self._records:
            return
        known = self._parsed
        self._parsed = {id(x.luns): known[id(x.luns)] if id(x.luns) in known else uses_in(x.luns) for x in records}
        changed = [x for x in records if id(x.luns) not in known]
        self._too_old = {key: version for key, version in self._too_old.items() if key in self._parsed}
        self._too_old |= {id(x.luns): version for x in changed if (version := too_old_version(x.luns))}
        self._records = records
        self._moved = self._moved_luns(records if self._moved else changed)
        self._listed = frozenset[str]().union(*[x.luns for x in records if x.holder == self._me])
        self._by_lun = {}
        for use in self._uses_of(records):
            self._by_lun.setdefault(use.resource.lun, []).append(use)
        self._self_fenced = {use for use in self._self_fenced if use in self._by_lun.get(use.resource.lun, ())}

    def _with_last_readable(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """Replace each unreadable record by the last one of its boot."""
        if records is self._records or not [x for x in records if x.luns_unknown]:
            return records
        published = [x for x in self._records if x.policy_digest]
        last = {(x.holder.node, boot): x for x in published for boot in (x.holder.boot_id, UNREADABLE)}
        return [replace(last.get(boot_of(x.holder), x), live=x.live) if x.luns_unknown else x for x in records]

    def _check_all_known(self, records: Sequence[NodeRecord]) -> None:
        """Raise _UnknownUsesError for a node that may use any disk.

        No fencing covers it, because its boot is not known.
        """
        for node in (x.holder.node for x in records if x.luns_unknown and x.holder.node != self._me.node):
            hint = f"restart enforcerd on {node}; if that node is off: enforcer node retire {quote(node)}"
            raise _UnknownUsesError(f"the record of {node} in the lease store cannot be read", hint=hint)

    def _moved_luns(self, records: Iterable[NodeRecord]) -> dict[str, str]:
        own = {self._me.boot_id, *(self._me.after or ())}
        others = (x for x in records if x.holder.node != self._me.node and x.holder.boot_id not in own)
        return {lun: x.holder.node for x in others if MOVED in x.luns for lun in x.luns}

    def _listed_by_old(self, records: Iterable[NodeRecord], wanted: Collection[ResourceId]) -> list[_PeerUse]:
        """List the wanted LUNs that live nodes from before 0.6.0 see, as their uses."""
        own = {self._me.boot_id, *(self._me.after or ())}
        luns = {r.lun for r in wanted if not is_node_only(r.lun)}
        return [
            _PeerUse(x.holder, True, ResourceId(lun), False, version)
            for x in records
            if x.describes_live_boot and x.holder.node != self._me.node and x.holder.boot_id not in own
            if (version := too_old_version(x.luns))
            for lun in sorted(luns.intersection(x.luns))
        ]

    def _is_beside_old(self, wanted: Collection[ResourceId]) -> bool:
        """Check whether the last round has shown such a node."""
        old = (x for x in self._records if id(x.luns) in self._too_old)
        return bool(self._too_old and self._listed_by_old(old, wanted))

    def _uses_of(self, records: Sequence[NodeRecord]) -> list[_PeerUse]:
        """List the other nodes' uses in these records.

        This machine's own records do not count, whichever name they have.
        """
        own = {self._me.boot_id, *(self._me.after or ())}
        live = {x.holder.boot_id for x in records if x.live}
        may_have_uses = [x for x in records if id(x.luns) not in self._parsed or self._parsed[id(x.luns)]]
        return [
            _PeerUse(x.holder, x.holder.boot_id in live, *use)
            for x in may_have_uses
            if x.holder.node != self._me.node and x.holder.boot_id not in own
            for use in (self._parsed[id(x.luns)] if id(x.luns) in self._parsed else uses_in(x.luns))
        ]

    def holders(self) -> set[Holder]:
        """List the nodes that use a LUN of this node without a lease, as of the last round.

        A disk may come here only after a fencing, so each claim that ends with one counts too.
        """
        others = (x for x in self._records if x.holder.node != self._me.node)
        claimants = {x.holder for x in others if has_claim_of_boot(x.luns) or has_boot_claims(x.luns)}
        return claimants | {use.holder for lun in self._by_lun.keys() & self._listed for use in self._by_lun[lun]}

    async def as_leases(self, node: str) -> list[HeldLease]:
        """Describe one node's uses of the LUNs here as leases, for its fencing. Raises StoreUnavailable."""
        records = [each for each in self._with_last_readable(await self._store.nodes()) if each.holder.node == node]
        if len({each.holder.boot_id for each in records}) > 1:
            return []  # nobody knows which machine its agent reaches
        uses = [use for use in self._uses_of(records) if use.resource.lun in self._listed]
        fenced = await self._store.fences() if uses else {}
        return [x.as_lease() for x in uses if boot_of(x.holder) not in fenced]

    @property
    def records(self) -> Sequence[NodeRecord]:
        """The records of the last round."""
        return self._records

    async def data_uses(
        self, records: Sequence[NodeRecord], counts: Callable[[ResourceId], bool]
    ) -> list[tuple[Boot, ResourceId]]:
        """List the uses in these records that may still go on, except those of system disks.

        Raises StoreUnavailable.
        """
        uses = [use for use in self._uses_of(records) if not use.system and counts(use.resource)]
        return [(boot_of(use.holder), use.resource) for use in await self._filter_ongoing(uses)]

    def status(self, held: Iterable[tuple[Lease, GuardLeaseState]]) -> dict[str, object]:
        """Report the leases under which this node writes to a running node's system, as after a repair."""
        found = [
            {"subject": str(lease.resource), "message": f"IN USE ON TWO NODES: {_describe(use)}, and it is leased here"}
            for lease, hold in held
            for use in self._by_lun.get(lease.resource.lun, ())
            if use.system and use.live and hold is GuardLeaseState.LIVE and lease.mode is not Mode.PR
            if use.resource.overlaps(lease.resource)
        ]
        return {"system_conflicts": found} if found else {}

    async def check(self, wanted: Collection[ResourceId], mode: Mode, left_s: float, *, granted: bool) -> Denied | None:
        """Return a refusal if another node may use these resources without a lease.

        Call it before the grant, so that a known use costs no lease, and again after it.
        """
        known = [use for r in wanted for use in self._by_lun.get(r.lun, ()) if use.resource.overlaps(r)]
        has_moved = bool(self._moved) and any(r.lun in self._moved for r in wanted)
        must_read = known or has_moved or self._is_beside_old(wanted)
        if not must_read and ((self._all_known and not granted) or self._is_current(wanted)):
            return None
        try:
            async with asyncio.timeout(left_s):
                found = await during(STORE, self._read_uses(wanted, mode))
        except _PeerMovedError as error:
            return Denied(LeaseStatus.UNKNOWN, str(error), remedy=error.hint)
        except (EnforcerError, TimeoutError) as error:
            why = str(error) or "the lease store did not answer"
            remedy = error.hint if isinstance(error, _UnknownUsesError) else "enforcer status"
            return Denied(LeaseStatus.UNKNOWN, f"cannot check for uses without a lease: {why}", remedy=remedy)
        return _refusal(found) if found else None

    def luns(self) -> Collection[str]:
        """List the LUNs on which the last round has shown a use."""
        return self._by_lun.keys()

    def describe_live_use(self, lun: str) -> str:
        """Describe a use of a LUN by a node that was live in the last round, or return "".

        It does not read the store.
        """
        live = [use for use in self._by_lun.get(lun, ()) if use.live]
        return _describe(_most_important(live)) if live else ""

    async def describe_use(self, lun: str, *, force_read: bool) -> str:
        """Describe a use that may still go on in any part of a LUN, or return "".

        Without ``force_read``, the store is not read if the last round has shown no use. Raises StoreUnavailable.
        """
        if not force_read and lun not in self._by_lun:
            return ""
        published = self._uses_of(self._with_last_readable(await during(STORE, self._store.nodes())))
        found = await during(STORE, self._filter_ongoing([use for use in published if use.resource.lun == lun]))
        return _describe(_most_important(found)) if found else ""

    def _is_current(self, wanted: Collection[ResourceId]) -> bool:
        current = self._search is None and boot_ns() - self._asked_ns < VIEW_VALID_S * SECOND_NS
        current &= self._all_known
        unknown = [r for r in wanted if not (current and r.lun in self._listed) and not is_node_only(r.lun)]
        return not unknown or self._other_nodes.alone

    async def _read_uses(self, wanted: Collection[ResourceId], mode: Mode) -> list[_PeerUse]:
        """Read the uses that may still go on.

        The stack of a cluster filesystem keeps its own nodes apart.
        """
        search = None if self._is_beside_old(wanted) else self._search
        if search is not None and not await search.has_unleased_uses({r.lun for r in wanted}):
            return []
        meets = ResourceSet(wanted).overlaps
        stored = await self._store.nodes()
        if self._search is None:
            self._check_all_known(stored)
        records = self._with_last_readable(stored)
        moved = self._moved_luns(records)
        for lun in sorted(r.lun for r in wanted if r.lun in moved and not is_node_only(r.lun)):
            message = f"{moved[lun]} has moved to another lease store, and may use {lun} there"
            raise _PeerMovedError(message, hint=remedy_to_follow(moved[lun]))
        uses = [use for use in self._uses_of(records) if meets(use.resource) and (use.system or mode is not Mode.CW)]
        return await self._filter_ongoing(uses + self._listed_by_old(records, wanted))

    async def _filter_ongoing(self, found: list[_PeerUse]) -> list[_PeerUse]:
        fenced = await self._store.fences() if found else {}
        found = [use for use in found if boot_of(use.holder) not in fenced and use not in self._self_fenced]
        for lun in {use.resource.lun for use in found}:
            leases = [held.lease for held in await self._store.leases(lun)]
            evicted = await self._evicted_boots(lun)
            over = {
                x
                for x in found
                if x.resource.lun == lun and (boot_of(x.holder) in evicted or self._has_lease(x, leases))
            }
            found = [use for use in found if use not in over]
        return found

    def _has_lease(self, use: _PeerUse, leases: Iterable[Lease]) -> bool:
        """Return True if the use has a lease by now.

        Then that lease decides, and may be taken over.
        """
        for lease in () if use.old_version else leases:
            is_its = boot_of(lease.holder) == boot_of(use.holder) and lease.resource in use.resource.with_ancestors()
            if is_its and lease.mode is not Mode.PR:
                if not use.live and lease.guarantee in SELF_FENCING:
                    self._self_fenced.add(use)
                return True
        return False

    async def _evicted_boots(self, lun: str) -> set[tuple[str, str]]:
        members = (await self._store.rosters().read_all()).get(lun, ()) if isinstance(self._store, HasRosters) else ()
        return {member.boot for member in members if member.role is RosterRole.EVICTED}


def _describe(use: _PeerUse) -> str:
    if use.old_version:
        return f"{use.holder.node} sees {use.resource} and runs version {use.old_version}, which is too old"
    if use.system:
        return f"the system of {use.holder.node} lives on {use.resource}"
    return f"{use.holder.node} uses {use.resource} without a lease"


def _most_important(found: Sequence[_PeerUse]) -> _PeerUse:
    return min(found, key=lambda use: (not use.live, not use.system, use.holder.node, use.resource))


def _refusal(found: Sequence[_PeerUse]) -> Denied:
    use = _most_important(found)
    node = use.holder.node
    reason = _describe(use)
    remedy = f"make sure that {node} is off, then: {fence_command(use.holder)}"
    if not use.live:
        reason += f"; {node} is gone but may still write"
        remedy += f"; or, if it has left this disk for good: enforcer node retire {quote(node)}"
    elif use.old_version:
        remedy = f"{UPGRADE_FIRST}; or {remedy}"
    elif use.system:
        remedy = f"use another disk; to repair this one, {remedy}"
    else:
        remedy = f"end its use on {node}; if that has ended, restart enforcerd there"
    return Denied(
        LeaseStatus.ELSEWHERE,
        reason,
        remedy=remedy,
        users=tuple(each.as_lease() for each in found),
        may_be_over=all(each.live and not (each.system or each.old_version) for each in found),
        ends_with_session=all(each.old_version for each in found),
    )
