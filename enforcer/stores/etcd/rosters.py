# SPDX-License-Identifier: GPL-2.0-or-later
"""The ``roster/LUN`` records in etcd.

A change compares all that it has read: the roster, the leases, and which nodes had no session.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping

from enforcer.model.lease import Holder
from enforcer.model.request_clock import wait_s
from enforcer.model.reservations.roster import Roster, RosterMember
from enforcer.stores import rosters
from enforcer.stores.etcd.boot_counts import BootCounts
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import (
    Etcd,
    KeyValue,
    delete,
    if_created_at,
    if_modified_at,
    if_unwritten_since,
    put,
)
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import KeyLayout, read_value, unreadable, write_lease, write_value
from enforcer.stores.etcd.snapshots import EtcdSnapshot, SnapshotReader
from enforcer.stores.exclusion import NodeLiveness
from enforcer.stores.rosters import CALL_S
from enforcer.util.errors import StoreUnavailable


class EtcdRosters:
    """The Rosters of one cluster."""

    def __init__(self, etcd: Etcd, layout: KeyLayout, snapshots: SnapshotReader, me: Holder) -> None:
        self._etcd, self._layout, self._snapshots, self._me = etcd, layout, snapshots, me
        self._copy = RecordCache(etcd, layout, (layout.rosters,))
        self._counts = BootCounts(etcd, layout)

    async def read_all(self) -> Mapping[str, tuple[RosterMember, ...]]:
        layout = self._layout
        pairs = (await self._copy.read(budget_s=wait_s(CALL_S))).below[layout.rosters]
        found = {layout.split_key(pair.key, layout.rosters, 1)[0]: _parse_members([pair]) for pair in pairs}
        liveness = (
            (await self._snapshots.read_overview(budget_s=wait_s(CALL_S))).snapshot.liveness
            if found
            else NodeLiveness()
        )
        me = await self._counts.with_proof(self._me, (each.boot for members in found.values() for each in members))
        return {lun: rosters.without_ended_boots(members, liveness, me) for lun, members in found.items()}

    async def change(self, lun: str, change: Callable[[Roster], Roster]) -> Roster:
        key, clock = self._layout.roster(lun), asyncio.get_running_loop().time
        end, named = clock() + wait_s(CALL_S), set[str]()
        while clock() < end:
            now = await self._snapshots.read_luns([lun], self._me.node, budget_s=end - clock(), nodes=named, keys=[key])
            stored = _parse_members(now.extra_records)
            if not now.nodes.issuperset(member.node for member in stored):
                named.update(member.node for member in stored)
                continue
            me = await self._counts.with_proof(self._me, (member.boot for member in stored))
            before = Roster(rosters.without_ended_boots(stored, now.liveness, me), now.held)
            after = change(before)
            if (after.members, after.leases) == (stored, now.held):
                return after
            compares, ops = self._compares(lun, now), self._ops(key, before, after)
            if (await self._etcd.write(compares, ops, budget_s=max(0.0, end - clock()))).succeeded:
                return after
            await asyncio.sleep(random.uniform(0, 0.02))
        raise StoreUnavailable(f"the leases on {lun} change faster than its roster can be written", hint="try again")

    def _compares(self, lun: str, now: EtcdSnapshot) -> list[Json]:
        layout = self._layout
        absent = {stored.lease.holder.node for stored in now.stored} - now.sessions.keys() - {self._me.node}
        return [
            if_modified_at(layout.roster(lun), now.extra_records[0].mod_revision if now.extra_records else 0),
            if_unwritten_since(layout.subtree(lun), now.revision),
            *(if_created_at(layout.node(node), 0) for node in sorted(absent)),
        ]

    def _ops(self, key: str, before: Roster, after: Roster) -> list[Json]:
        layout, (removed, rewritten) = self._layout, rosters.changed_leases(before, after)
        return [
            put(key, write_value({"members": rosters.encode_members(after.members)})) if after.members else delete(key),
            *(delete(layout.resource(x.resource, x.holder.node)) for x in removed),
            *(put(layout.resource(x.resource, x.holder.node), write_lease(x, self._etcd.base)) for x in rewritten),
        ]


def _parse_members(pairs: Iterable[KeyValue]) -> tuple[RosterMember, ...]:
    """Parse the members of a roster.

    Raises StoreUnavailable: to skip a roster could end a reservation that holds a node back.
    """
    for pair in pairs:
        try:
            return rosters.decode_members(read_value(pair).get("members"))
        except ValueError:
            raise unreadable(pair.key) from None
    return ()
