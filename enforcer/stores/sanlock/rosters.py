# SPDX-License-Identifier: GPL-2.0-or-later
"""The rosters of reserved LUNs among the records on the shared disk."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from enforcer.model.lease import Holder
from enforcer.model.reservations.roster import Roster, RosterMember
from enforcer.stores.exclusion import without
from enforcer.stores.rosters import CALL_S, changed_leases, without_ended_boots
from enforcer.stores.sanlock.changes import ChangeFunction
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.stores.sanlock.snapshot import SanlockSnapshot
from enforcer.util.errors import LeaseLost, StoreUnavailable

ReadSnapshot = Callable[[float], Awaitable[SanlockSnapshot]]
RunStep = Callable[[ChangeFunction[Roster], float, frozenset[str]], Awaitable[Roster]]


class SanlockRosters:
    """The RosterStore on the shared disk.

    ``read`` reads all records and ``step`` changes those of some LUNs, each within so many seconds.
    """

    def __init__(self, me: Holder, read: ReadSnapshot, step: RunStep) -> None:
        self._me, self._read, self._step = me, read, step

    async def read_all(self) -> Mapping[str, tuple[RosterMember, ...]]:
        snapshot = await self._read_snapshot()
        found = {
            lun: without_ended_boots(members, snapshot.liveness, self._me)
            for lun, members in snapshot.records.rosters.items()
        }
        return {lun: members for lun, members in found.items() if members}

    async def change(self, lun: str, change: Callable[[Roster], Roster]) -> Roster:
        """Change a roster, but take a step only if a read shows that something changes.

        A step is slow, and a host that dies in one stops all others for more than a minute.
        """

        def work(snapshot: SanlockSnapshot) -> tuple[Roster, SanlockRecords]:
            before = Roster(
                without_ended_boots(snapshot.records.rosters.get(lun, ()), snapshot.liveness, self._me),
                snapshot.held(lun),
            )
            after = change(before)
            return after, _with_roster(snapshot.records, lun, before, after)

        clock = asyncio.get_running_loop().time
        end = clock() + CALL_S
        snapshot = await self._read_snapshot()
        roster, records = work(snapshot)
        if records == snapshot.records:
            return roster
        try:
            return await self._step(work, max(0.0, end - clock()), frozenset({lun}))
        except LeaseLost as fenced:
            raise StoreUnavailable(str(fenced), hint=fenced.hint) from None

    async def _read_snapshot(self) -> SanlockSnapshot:
        try:
            return await self._read(CALL_S)
        except LeaseLost as fenced:  # a read becomes a step while others write
            raise StoreUnavailable(str(fenced), hint=fenced.hint) from None


def _with_roster(records: SanlockRecords, lun: str, before: Roster, after: Roster) -> SanlockRecords:
    """Return the records with a changed roster."""
    removed, rewritten = changed_leases(before, after)
    new = {(lease.resource, lease.holder): lease for lease in rewritten}
    leases = without(records.leases, removed)
    if new:
        leases = tuple(new.get((x.resource, x.holder), x) for x in leases)
    rosters = {name: members for name, members in {**records.rosters, lun: after.members}.items() if members}
    return replace(records, leases=leases, rosters=rosters)
