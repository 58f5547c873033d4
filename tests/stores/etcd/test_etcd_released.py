# SPDX-License-Identifier: GPL-2.0-or-later
"""What a released version wrote into etcd is read, and carried on, by today's store."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Node
from released_versions import SINCE_0_3, V0_1, V0_2B, Version, each_version, still

from enforcer.model.lease import Holder
from enforcer.stores.etcd import rebuild
from enforcer.stores.etcd.conflict_board import EtcdConflictBoard
from enforcer.stores.etcd.connection.api import Etcd, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.joining import JoinHandshake
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.etcd.verifying_client import VerifyingClient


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
        (use,) = await EtcdConflictBoard(node.client, cluster.cluster, node.holder).read_conflicts()
        assert (use.node, str(use.resource), use.holders) == ("node-2", "wwn-0x5000c500a/p1", ("node-1",))
        taken = await node.must_take("wwn-0x5000c500d")
        assert taken.token > max(record["revision"] for record in records), "a fenced node's lease is taken over"
        if version in (V0_2B, *SINCE_0_3):
            clean = version.program.CLEAN
            assert (await node.must_take(str(clean.resource))).clean_before == (clean,)

    play(Cluster("etcd", own_etcd.url, cluster="c/1"), scenario)


def test_a_stopped_store_is_rebuilt_from_the_reports_that_it_has(
    own_etcd: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild, "SLACK_S", -1000)

    async def scenario() -> None:
        await restore(own_etcd.url, V0_2B.load("stores/etcd-stopped.json"))
        same = VerifyingClient(EtcdClient([own_etcd.url]), tmp_path, "c/1", grants=True)
        done = await rebuild.EtcdRebuild(same, KeyLayout("c/1"), Holder("node-4", "b", "s"), 1).rebuild(force=False)
        await same.close()
        assert done.reported == {"node-1": 1}
        assert [(lease.holder.node, lease.resource.lun) for lease in done.stranded] == [("node-9", "wwn-b")]

    asyncio.run(scenario())


def test_a_rebuilt_store_keeps_its_tokens_and_bars_the_unreported_node(own_etcd: EtcdServer) -> None:
    async def scenario(cluster: Cluster) -> None:
        await restore(own_etcd.url, V0_2B.load("stores/etcd-rebuilt.json"))
        node: Node = await cluster.boot("node-4")
        leases = [V0_2B.program.lease(held.lease) for held in await node.store.leases()]
        assert leases == V0_2B.answers["records"]["etcd-rebuilt"]
        assert (await node.take("wwn-b")).blocking[0].lease.holder.node == "node-9"

    play(Cluster("etcd", own_etcd.url, cluster="c/1"), scenario)


def test_a_node_that_joins_waits_for_the_answer_of_a_released_node(own_etcd: EtcdServer) -> None:
    async def scenario() -> None:
        await restore(own_etcd.url, V0_2B.load("stores/etcd-rebuilt.json"))
        client = EtcdClient([own_etcd.url])
        joining = JoinHandshake(Etcd(client), KeyLayout("c/1"), Holder("node-4", "b", "s"), 30)
        records = await RecordCache(Etcd(client), KeyLayout("c/1")).read(budget_s=10)
        await joining.advance(records, {"node-1": Holder("node-1", "boot-of-node-1", "s1")}, 0)
        await client.close()
        assert "for node-1 to confirm" in joining.wait_reason

    asyncio.run(scenario())
