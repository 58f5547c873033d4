# SPDX-License-Identifier: GPL-2.0-or-later
"""Each real store tells which node has used a stack last, beyond that node's death and its fencing."""

from types import SimpleNamespace

import pytest
from lab_asking import play
from lab_cluster import until

from enforcer.boot.fstab.homes import HomeNote
from enforcer.daemon.homes import ranks
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import ResourceId
from enforcer.stores.interface import read_snapshot

STACK = SimpleNamespace(key="3f1c0a9be277", disks={ResourceId("a")}, own_luns=set())


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_a_rank_outlasts_its_node(cluster):
    async def scenario(c):
        async def later_user(rank):
            peers = ranks.PeerRanks(await (await read_snapshot(two.store)).nodes(), two.holder)
            return peers.later_user(STACK, HomeNote("", "", rank), (), {})

        one, two = await c.boot("node-1"), await c.boot("node-2")
        homes = ranks.entries({STACK.key: HomeNote("", "", 42)})
        await one.store.publish(PublishedFacts(frozenset("a"), homes=homes).entries(), "digest")
        await until(lambda: later_user(41))  # an API server answers from its cache
        await one.crash()
        if two.store.name != "sanlock":  # there, a forced fencing removes the record, and the leases tell
            await two.store.fence_confirm("node-1", one.holder.boot_id, "root", force=True)
        assert (await later_user(41), await later_user(43)) == ("node-1", "")

    play(cluster, scenario)
