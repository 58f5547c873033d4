# SPDX-License-Identifier: GPL-2.0-or-later
"""The rosters of reserved LUNs among the records on the shared disk."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from enforcer.model.lease import Holder
from enforcer.model.reservations.roster import Member, Roster
from enforcer.stores.claims import without
from enforcer.stores.rosters import CALL_S, changed_leases, not_over
from enforcer.stores.sanlock.changes import Work
from enforcer.stores.sanlock.records import Records
from enforcer.stores.sanlock.snapshot import Moment
from enforcer.util.errors import LeaseLost, StoreUnavailable

Look = Callable[[float], Awaitable[Moment]]
Step = Callable[[Work[Roster], float, frozenset[str]], Awaitable[Roster]]


class SanlockRosters:
    """See Rosters. ``look`` reads all records and ``step`` changes those of some LUNs, each within so many seconds."""

    def __init__(self, me: Holder, look: Look, step: Step) -> None:
        self._me, self._look, self._step = me, look, step

    async def all(self) -> Mapping[str, tuple[Member, ...]]:
        now = await self._looked()
        found = {lun: not_over(members, now.witness, self._me) for lun, members in now.records.rosters.items()}
        return {lun: members for lun, members in found.items() if members}

    async def change(self, lun: str, change: Callable[[Roster], Roster]) -> Roster:
        """Look first: a step is slow, and a host that dies in one stops all others for more than a minute."""

        def work(now: Moment) -> tuple[Roster, Records]:
            before = Roster(not_over(now.records.rosters.get(lun, ()), now.witness, self._me), now.held(lun))
            after = change(before)
            return after, _with(now.records, lun, before, after)

        clock = asyncio.get_running_loop().time
        end = clock() + CALL_S
        now = await self._looked()
        roster, records = work(now)
        if records == now.records:
            return roster
        try:
            return await self._step(work, max(0.0, end - clock()), frozenset({lun}))
        except LeaseLost as fenced:
            raise StoreUnavailable(str(fenced), hint=fenced.hint) from None

    async def _looked(self) -> Moment:
        try:
            return await self._look(CALL_S)
        except LeaseLost as fenced:  # a look becomes a step while others write
            raise StoreUnavailable(str(fenced), hint=fenced.hint) from None


def _with(records: Records, lun: str, before: Roster, after: Roster) -> Records:
    """The records with a changed roster."""
    removed, rewritten = changed_leases(before, after)
    new = {(lease.resource, lease.holder): lease for lease in rewritten}
    leases = without(records.leases, removed)
    if new:
        leases = tuple(new.get((x.resource, x.holder), x) for x in leases)
    rosters = {name: members for name, members in {**records.rosters, lun: after.members}.items() if members}
    return replace(records, leases=leases, rosters=rosters)
