# SPDX-License-Identifier: GPL-2.0-or-later
"""What a released version wrote into etcd is read, and carried on, by today's store."""

from __future__ import annotations

from typing import Any

from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Node
from released_versions import V0_1, Version, each_version, still

from enforcer.cluster.etcd.api import Etcd, put
from enforcer.cluster.etcd.board import EtcdBoard
from enforcer.cluster.etcd.client import EtcdClient


async def restore(url: str, records: list[dict[str, Any]]) -> None:
    """Each record under the revision that it had."""
    client = EtcdClient([url])
    etcd = Etcd(client)
    now = 1
    for revision in sorted({record["revision"] for record in records}):
        while now < revision - 1:
            now = (await etcd.write([], [put("/filler", b"")], budget_s=10)).revision
        written = [put(r["key"], r["value"].encode()) for r in records if r["revision"] == revision]
        now = (await etcd.write([], written, budget_s=10)).revision
        assert now == revision
    await client.close()


@each_version
def test_leases_nodes_and_fencing_facts_are_what_they_were(version: Version, own_etcd: EtcdServer) -> None:
    records, before = version.load("stores/etcd.json"), version.answers["records"]["etcd"]

    async def scenario(cluster: Cluster) -> None:
        await restore(own_etcd.url, records)
        node: Node = await cluster.boot("node-4")
        found = await version.program.records(node.store)
        found["nodes"] = [said for said in found["nodes"] if not said.startswith("node-4 ")]
        if version is not V0_1:
            found["mounts"] = await version.program.mounts(node.store.mount_board())
        assert still(found, before) == before
        (use,) = await EtcdBoard(node.client, cluster.cluster, node.holder).read()
        assert (use.node, str(use.resource), use.holders) == ("node-2", "wwn-0x5000c500a/p1", ("node-1",))
        taken = await node.must_take("wwn-0x5000c500d")
        assert taken.token > max(record["revision"] for record in records), "a fenced node's lease is taken over"

    play(Cluster("etcd", own_etcd.url, cluster="c/1"), scenario)
