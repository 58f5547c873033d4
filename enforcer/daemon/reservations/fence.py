# SPDX-License-Identifier: GPL-2.0-or-later
"""Evicts a node from all its LUNs because its cluster manager says so, even if it lives.

The cluster manager replays the node's journals afterwards. So one LUN without proof fails the whole fencing.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from enforcer.daemon.reservations.joining import DEPOSED, End, Goal
from enforcer.daemon.reservations.lease_reservations import Reservations, shows
from enforcer.daemon.reservations.lun_ports import why
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease_names import is_name
from enforcer.model.reservations.roster import Boot, Role, Roster, boot_of
from enforcer.storage.reservations.keys import is_key, key_of_node, same_node
from enforcer.storage.reservations.missed_keys import MissedKeys
from enforcer.stores.claims import may_take_over
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError, UsageError

_SEPARATE = "the storage keeps separate reservations for the two nodes"


@dataclass(frozen=True, slots=True)
class Access:
    """A node's way to the LUNs that concern it."""

    live: bool  # it has a session
    evicted: tuple[str, ...]  # LUNs that refuse it
    open: dict[str, str]  # LUN -> why it may write there

    @property
    def off(self) -> bool:
        """A running node that uses nothing is not off."""
        return not self.open and (bool(self.evicted) or not self.live)


class Fence:
    """All methods raise EnforcerError."""

    def __init__(self, reservations: Reservations, store: LeaseStore, missed: MissedKeys) -> None:
        self._missed = missed
        self._reservations, self._store = reservations, store
        self._one_at_a_time = asyncio.Lock()

    async def access(self, node: str) -> Access:
        """Read the store, and each LUN on which the node has a lease or a key, or this node a cluster filesystem."""
        records = [each for each in await self._store.nodes() if each.holder.node == node]
        leases = [held.lease for held in await self._store.leases() if held.lease.mode is not Mode.PR]
        rosters, me = await self._reservations.rosters.all(), self._reservations.me.node
        luns = {x.resource.lun for x in leases if x.holder.node == node or (x.holder.node, x.mode) == (me, Mode.CW)}
        listed = {lun for lun, members in rosters.items() if any(each.node == node for each in members)}
        if not (records or listed or any(lease.holder.node == node for lease in leases)):
            hint = "enforcer node list shows the names; pcmk_host_map translates those of Pacemaker"
            raise EnforcerError(f"the lease store knows no node {node}", hint=hint)
        evicted, open_ = [], {}
        for lun in sorted(lun for lun in luns | listed if not is_name(lun) and lun != WISHES):
            roster = await self._reservations.member(lun).read()
            if reason := await self._open(lun, roster, node):
                open_[lun] = reason
            elif any(each.node == node and each.deposed for each in roster.members):
                evicted.append(lun)
        return Access(any(each.live for each in records), tuple(evicted), open_)

    async def evict(self, node: str) -> Access:
        """Go in name order, and stop at a failure. So of two nodes that fence each other, one loses at the first."""
        me = self._reservations.me
        if node == me.node:
            raise UsageError("a node cannot evict itself", hint="run this on another node")
        async with self._one_at_a_time:
            luns, rosters = (await self.access(node)).open, await self._reservations.rosters.all()
            for lun in luns:  # the loser must not take the winner's other LUNs with it
                if any(each.deposed and each.boot == boot_of(me) for each in rosters.get(lun, ())):
                    raise _unproven(node, lun, DEPOSED)
            for lun in list(luns)[1:]:  # the node must not lose one LUN to a fencing that is sure to fail at another
                if trouble := await self._objection(lun, node):
                    raise _unproven(node, lun, trouble)
            for lun in luns:
                if trouble := await self._evict(lun, node):
                    raise _unproven(node, lun, trouble)
            after = await self.access(node)
        for lun, reason in after.open.items():
            raise _unproven(node, lun, reason)
        return after

    async def _open(self, lun: str, roster: Roster, node: str) -> str:
        """Say why the node may write to a LUN, or ""."""
        members = [each for each in roster.members if each.node == node]
        if _leased(roster, node) or any(each.role in (Role.WRITER, Role.BARRED) for each in members):
            return "it uses that LUN"
        if not any(each.deposed for each in members) and not any(h.lease.mode is Mode.CW for h in roster.leases):
            return ""
        if self._has_missed(lun, node):
            return _SEPARATE
        try:
            report = await self._reservations.member(lun).ports.report()
        except OSError as error:
            return f"its reservation cannot be read: {why(error)}"
        if not report.type:
            return "it has no reservation"
        keys = report.keys - {each.key for each in members if each.role is Role.IDLE}
        perhaps_its = (key for key in keys if same_node(key, key_of_node(node)) or not is_key(key))
        admitted = sorted(key for key in perhaps_its if not report.refuses(key))
        return f"the key {admitted[0]:#x} may write there" if admitted else ""

    def _has_missed(self, lun: str, node: str) -> bool:
        return (lun, node) in self._missed.pairs

    async def _objection(self, lun: str, node: str) -> str:
        """Say why an eviction would be refused at once, or "". It changes nothing."""
        member = self._reservations.member(lun)
        if not (victims := frozenset(_victims(await member.read(), node))):
            return _SEPARATE if self._has_missed(lun, node) else ""  # no eviction could close that LUN
        kind, nvme = member.ports.kind(shared=True), member.ports.nvme
        return await member.objection(Goal(member.newcomer(), kind, victims=victims, force=True, nvme=nvme))

    async def _evict(self, lun: str, node: str) -> str:
        """Say why it has failed, or ""."""
        reservations = self._reservations
        roster = await reservations.member(lun).read()
        if not (victims := _victims(roster, node)):
            return _SEPARATE if self._has_missed(lun, node) else ""  # else it has left, or the last look will tell
        if denied := await reservations.look([ResourceId(lun)]):
            return denied.reason
        if trouble := reservations.trouble.get(lun, "[lost] reservation does not name it on this node"):
            return trouble
        shared = any(h.lease.resource.path or h.lease.mode is Mode.CW for h in roster.leases)
        step = await reservations.evict_now(lun, victims, shared=shared, force=True)
        return "" if step.end is End.DONE else step.why


def _victims(roster: Roster, node: str) -> set[Boot]:
    return _leased(roster, node) | {m.boot for m in roster.members if m.node == node and m.role is not Role.IDLE}


def _leased(roster: Roster, node: str) -> set[Boot]:
    """The boots of a node that may write under a lease."""
    leases = (h.lease for h in roster.leases if h.lease.mode is not Mode.PR and not may_take_over(h))
    return {boot_of(lease.holder) for lease in leases if lease.holder.node == node}


def _unproven(node: str, lun: str, reason: str) -> EnforcerError:
    return EnforcerError(f"{node} is not evicted from {lun}: {reason}", hint=shows(lun))
