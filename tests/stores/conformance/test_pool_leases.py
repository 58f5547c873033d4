# SPDX-License-Identifier: GPL-2.0-or-later
"""Every store grants the lease of a pool together with a member's, and keeps the fact that ties the two."""

from __future__ import annotations

from lab_asking import play

from enforcer.model.disks.pools import Pool, PoolKind, pools_in
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, LeaseStatus

RAID = Pool(PoolKind.LVM, "Ab3" * 16, "vg/books")  # no pool has a longer resource


async def asks(node, member):
    claims = frozenset({Claim(ResourceId(member)), Claim(RAID.resource)})
    return await node.store.acquire(claims, {str(RAID.resource): RAID.name}, budget_s=60)


def test_of_two_nodes_that_ask_for_different_members_one_gets_all(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        first = await asks(one, "a")
        denied = await asks(two, "b")
        assert denied.status is LeaseStatus.ELSEWHERE and "LVM RAID vg/books" in denied.reason, denied
        second = await asks(one, "b")
        assert isinstance(second, Granted) and second.token > first.token
        stored = [held.lease for held in await two.store.leases()]
        assert {lease.holder.node for lease in stored} == {"node-1"}
        assert [pools_in(lease.facts) for lease in stored] == [[RAID]] * 3
        for lease in stored:
            await one.store.release(frozenset({lease.resource}), lease.token)
        assert isinstance(await asks(two, "b"), Granted)

    play(cluster, scenario)
