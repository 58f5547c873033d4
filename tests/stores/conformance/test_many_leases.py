# SPDX-License-Identifier: GPL-2.0-or-later
"""sanlock and Kubernetes keep many records in one document. A grant calls no function for those that stay."""

from __future__ import annotations

import sys
import threading

import pytest
from lab_asking import play

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted
from tools.scaling.first_uses import first_uses

MANY = 20  # each: leases of this node, leases of another one, and clean releases


@pytest.fixture
def calls():
    """The calls of the product's own functions in all threads. Those of the wire depend on how the bytes arrive."""
    noted = []

    def note(frame, event, _argument):
        module = frame.f_globals.get("__name__", "")
        if (
            event == "call"
            and module.startswith("enforcer.")
            and not module.endswith((".http1", ".tls", ".client", ".api", ".credentials"))
        ):
            noted.append(frame)  # a coroutine that goes on keeps its frame

    async def of(step):
        noted.clear()
        sys.setprofile(note)
        try:
            await step
        finally:
            sys.setprofile(None)
        return len(set(noted))

    threading.setprofile(note)
    yield of
    threading.setprofile(None)


@pytest.mark.parametrize("cluster", ["sanlock", "kubernetes"], indirect=True)
def test_a_grant_takes_no_more_calls_beside_many_volumes_or_luns(cluster, calls):
    async def take(node, name, *numbers):
        claims = frozenset(Claim(ResourceId.parse(name.format(n)), extents=((8 * n, 8),)) for n in numbers)
        granted = await node.store.acquire(claims, {}, budget_s=120)
        assert isinstance(granted, Granted), granted
        return granted.leases

    async def scenario(cluster):
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")

        async def grant_after_the_other_node(name, number):
            await take(one, name, number)
            await take(two, name, number + 1)
            return await calls(take(one, name, number + 2))

        for name in ("wwn-a/lv-{}", "wwn-{}"):
            few = await grant_after_the_other_node(name, 0)
            await take(one, name, *range(100, 100 + MANY))
            for x in (await take(two, name, *range(200, 200 + 2 * MANY)))[:MANY] if "/" in name else ():
                await two.store.release_all(
                    [CleanRelease(x.resource, "node-2", "", "clean", x.extents).to_release(x.token)]
                )
            many = await grant_after_the_other_node(name, 3)
            assert 0 < many < few + MANY, name

    play(cluster, scenario)


@pytest.mark.thorough
def test_the_bench_counts_a_whole_daemon_on_sanlock(sanlock_hosts, tmp_path):
    uses, _ = first_uses(sanlock_hosts, tmp_path, 2, luns=True)
    assert [work.requests for work in uses] == [20, 20]


def test_the_bench_counts_a_whole_daemon_on_kubernetes(kubernetes, tmp_path):
    uses, _ = first_uses(kubernetes.plane, tmp_path, 2)
    assert [work.requests for work in uses] == [11, 10], "the first creates the DiskLease"
