# SPDX-License-Identifier: GPL-2.0-or-later
"""Evicts a node from all its LUNs because its cluster manager says so, even if it lives.

The cluster manager replays the node's journals afterwards. So one LUN without proof fails the whole fencing.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from enforcer.daemon.reservations.joining import DEPOSED, JoinGoal, JoinOutcome
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import describe_error
from enforcer.daemon.reservations.refusals import keys_hint
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease_names import is_name
from enforcer.model.reservations.roster import Boot, Roster, RosterRole, boot_of
from enforcer.storage.reservations.keys import is_our_key, is_same_node, key_of_node
from enforcer.storage.reservations.missed_keys import MissedKeys
from enforcer.stores.exclusion import may_take_over
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError, UsageError

_SEPARATE = "the storage keeps separate reservations for the two nodes"


@dataclass(frozen=True, slots=True)
class NodeAccess:
    """A node's access to the LUNs that concern it."""

    live: bool  # it has a session
    evicted: tuple[str, ...]  # LUNs that refuse it
    open: dict[str, str]  # LUN -> why it may write there

    @property
    def is_off(self) -> bool:
        """True if the node counts as fenced. A running node that uses nothing does not."""
        return not self.open and (bool(self.evicted) or not self.live)


class ReservationFence:
    """Fences a node by eviction. All methods raise EnforcerError."""

    def __init__(self, reservations: Reservations, store: LeaseStore, missed: MissedKeys) -> None:
        self._missed = missed
        self._reservations, self._store = reservations, store
        self._lock = asyncio.Lock()

    async def access(self, node: str) -> NodeAccess:
        """Read the store, and each LUN on which the node has a lease or a key, or this node a cluster filesystem."""
        records = [each for each in await self._store.nodes() if each.holder.node == node]
        leases = [held.lease for held in await self._store.leases() if held.lease.mode is not Mode.PR]
        rosters, me = await self._reservations.rosters.read_all(), self._reservations.me.node
        luns = {x.resource.lun for x in leases if x.holder.node == node or (x.holder.node, x.mode) == (me, Mode.CW)}
        listed = {lun for lun, members in rosters.items() if any(each.node == node for each in members)}
        if not (records or listed or any(lease.holder.node == node for lease in leases)):
            hint = "enforcer node list shows the names; pcmk_host_map translates those of Pacemaker"
            raise EnforcerError(f"the lease store knows no node {node}", hint=hint)
        evicted, open_ = [], {}
        for lun in sorted(lun for lun in luns | listed if not is_name(lun) and lun != WISHES):
            roster = await self._reservations.member(lun).read_roster()
            if reason := await self._reason_may_write(lun, roster, node):
                open_[lun] = reason
            elif any(each.node == node and each.is_deposed for each in roster.members):
                evicted.append(lun)
        return NodeAccess(any(each.live for each in records), tuple(evicted), open_)

    async def evict(self, node: str) -> NodeAccess:
        """Evict a node from its LUNs in name order, and stop at a failure.

        So of two nodes that fence each other, one loses at the first LUN.
        """
        me = self._reservations.me
        if node == me.node:
            raise UsageError("a node cannot evict itself", hint="run this on another node")
        async with self._lock:
            luns, rosters = (await self.access(node)).open, await self._reservations.rosters.read_all()
            for lun in luns:  # the loser must not take the winner's other LUNs with it
                if any(each.is_deposed and each.boot == boot_of(me) for each in rosters.get(lun, ())):
                    raise _not_evicted_error(node, lun, DEPOSED)
            for lun in list(luns)[1:]:  # the node must not lose one LUN to a fencing that is sure to fail at another
                if problem := await self._objection(lun, node):
                    raise _not_evicted_error(node, lun, problem)
            for lun in luns:
                if problem := await self._evict(lun, node):
                    raise _not_evicted_error(node, lun, problem)
            after = await self.access(node)
        for lun, reason in after.open.items():
            raise _not_evicted_error(node, lun, reason)
        return after

    async def _reason_may_write(self, lun: str, roster: Roster, node: str) -> str:
        """Return why the node may write to a LUN, or ""."""
        members = [each for each in roster.members if each.node == node]
        if _leased_boots(roster, node) or any(each.role in (RosterRole.WRITER, RosterRole.BARRED) for each in members):
            return "it uses that LUN"
        if not any(each.is_deposed for each in members) and not any(h.lease.mode is Mode.CW for h in roster.leases):
            return ""
        if self._has_missed(lun, node):
            return _SEPARATE
        try:
            report = await self._reservations.member(lun).ports.report()
        except OSError as error:
            return f"its reservation cannot be read: {describe_error(error)}"
        if not report.type:
            return "it has no reservation"
        keys = report.keys - {each.key for each in members if each.role is RosterRole.IDLE}
        perhaps_its = (key for key in keys if is_same_node(key, key_of_node(node)) or not is_our_key(key))
        admitted = sorted(key for key in perhaps_its if not report.refuses(key))
        return f"the key {admitted[0]:#x} may write there" if admitted else ""

    def _has_missed(self, lun: str, node: str) -> bool:
        return (lun, node) in self._missed.pairs

    async def _objection(self, lun: str, node: str) -> str:
        """Return why an eviction would be refused at once, or "". It changes nothing."""
        member = self._reservations.member(lun)
        if not (victims := frozenset(_victims(await member.read_roster(), node))):
            return _SEPARATE if self._has_missed(lun, node) else ""  # no eviction could close that LUN
        kind, nvme = member.ports.reservation_type(shared=True), member.ports.nvme
        return await member.objection(JoinGoal(member.new_entry(), kind, victims=victims, force=True, nvme=nvme))

    async def _evict(self, lun: str, node: str) -> str:
        """Evict the node from one LUN. Return why that failed, or ""."""
        reservations = self._reservations
        roster = await reservations.member(lun).read_roster()
        if not (victims := _victims(roster, node)):
            return _SEPARATE if self._has_missed(lun, node) else ""  # else it has left, or the last check will show it
        if denied := await reservations.check_luns([ResourceId(lun)]):
            return denied.reason
        if problem := reservations.problems.get(lun, "[lost] reservation does not name it on this node"):
            return problem
        shared = any(h.lease.resource.path or h.lease.mode is Mode.CW for h in roster.leases)
        step = await reservations.evict_now(lun, victims, shared=shared, force=True)
        return "" if step.end is JoinOutcome.DONE else step.reason


def _victims(roster: Roster, node: str) -> set[Boot]:
    return _leased_boots(roster, node) | {
        m.boot for m in roster.members if m.node == node and m.role is not RosterRole.IDLE
    }


def _leased_boots(roster: Roster, node: str) -> set[Boot]:
    """The boots of a node that may write under a lease."""
    leases = (h.lease for h in roster.leases if h.lease.mode is not Mode.PR and not may_take_over(h))
    return {boot_of(lease.holder) for lease in leases if lease.holder.node == node}


def _not_evicted_error(node: str, lun: str, reason: str) -> EnforcerError:
    return EnforcerError(f"{node} is not evicted from {lun}: {reason}", hint=keys_hint(lun))
