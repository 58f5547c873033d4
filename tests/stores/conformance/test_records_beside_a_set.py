# SPDX-License-Identifier: GPL-2.0-or-later
"""A grant of many volumes leaves the records of their neighbours, which guard the next grant of a failover."""

from __future__ import annotations

import pytest
from lab_asking import play

from enforcer.daemon.leases.grant.joint_grants import MAX_LEASES
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim

CLAIMS = [Claim(ResourceId("a", (f"lv-{n}",)), extents=((100 * n, 100),)) for n in range(MAX_LEASES + 3)]


def record(claim: Claim) -> CleanRelease:
    return CleanRelease(claim.resource, "node-1", "2026-01-01T00:00:00Z", "clean", claim.extents)


@pytest.mark.parametrize("cluster", ["etcd", "sanlock", "kubernetes"], indirect=True)
def test_each_grant_of_a_burst_gets_the_records_of_its_volumes(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        token = (await one.store.acquire(frozenset(CLAIMS), {}, budget_s=60)).token
        await one.store.release_all([record(claim).to_release(token) for claim in CLAIMS])
        for some in CLAIMS[:MAX_LEASES], CLAIMS[MAX_LEASES:]:
            granted = await two.store.acquire(frozenset(some), {}, budget_s=60)
            assert set(granted.clean_before) == set(map(record, some))
        assert not await two.store.clear_clean_releases([claim.resource for claim in CLAIMS])

    play(cluster, scenario)
