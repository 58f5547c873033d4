# SPDX-License-Identifier: GPL-2.0-or-later
"""One node's malformed record, on each real store: that node is unknown, and nothing of it is freed."""

import asyncio
import json
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_asking import play
from lab_cluster import until
from lab_day import answer, enforcer
from lab_waiting import LONG_S
from test_peer_states import LUN, Whole

from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.model.disks.disk_facts import PublishedFacts, UnleasedUse
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Denied, Holder, Liveness
from enforcer.stores.etcd.connection.api import Etcd, delete, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.records import KeyLayout, write_seen
from enforcer.stores.exclusion import require_readable
from enforcer.stores.interface import read_nearby_snapshot
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from tools.lab import pace

TOLD = PublishedFacts(frozenset("abc"), uses=frozenset({UnleasedUse(ResourceId("b"), system=False)})).entries()


async def write(cluster, *ops):
    raw = Etcd(EtcdClient([cluster.where]))
    await raw.write([], ops, budget_s=LONG_S)
    await raw.client.close()


async def two_nodes(c):
    """node-1 holds a, and uses b without a lease."""
    one, two = await c.boot("node-1"), await c.boot("node-2")
    await one.must_take("a")
    await one.store.publish(TOLD, "digest")
    await two.store.publish(frozenset("abc"), "digest")
    return one, two


async def damage_list(c, node):
    if c.kind == "etcd":
        await write(c, put(KeyLayout(c.cluster).seen("node-1"), b"[" * 99_999))
    elif c.kind == "kubernetes":
        c.admin("PATCH", "nodedisks/node-1", {"spec": {"luns": [[7]]}})
    elif c.kind == "external":
        await node.store._call("publish", {"luns": [7], "policy": ""})
    else:

        def work(now):
            entry = replace(now.records.nodes["node-1"], unread={"luns": 7})
            return None, replace(now.records, nodes={**now.records.nodes, "node-1": entry})

        await node.store._change(work, LONG_S)


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_an_unreadable_list_of_disks_ends_neither_a_lease_nor_a_use(cluster):
    async def scenario(c):
        def against(uses, name):
            return uses.check([ResourceId(name)], Mode.EX, LONG_S, granted=True)

        one, two = await two_nodes(c)
        running, started = (PeerUses(two.store, two.holder, SimpleNamespace(alone=False)) for _ in range(2))
        running.update(await two.store.nodes(), boot_ns())
        await damage_list(c, one)
        for nodes in (await two.store.nodes(), await (await read_nearby_snapshot(two.store)).nodes()):
            assert {x.holder: x.luns_unknown for x in nodes} == {one.holder: True, two.holder: False}
        for uses in (running, started):
            uses.update(nodes, boot_ns())
            await until(lambda uses=uses: against(uses, "b"))
        assert bool(await against(running, "c")) == (c.kind != "kubernetes"), "it may have begun another use"
        assert isinstance(await two.take("a"), Denied)
        await two.must_take("c")
        if c.kind != "kubernetes":
            await one.store.publish(TOLD, "digest")
            assert not await against(started, "c") and not await against(running, "c")

    play(cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "kubernetes"], indirect=True)
def test_an_unreadable_session_or_lease_counts_as_live(cluster):
    async def scenario(c):
        (one, two), layout = await two_nodes(c), KeyLayout(c.cluster)
        await one.crash()
        lease = layout.resource(ResourceId("a"), "node-1")
        for key, path in ((layout.node("node-1"), "nodesessions/node-1"), (lease, "diskleases/a")):
            if c.kind == "etcd":
                await write(c, put(key, b'{"v":2}'))
            else:
                c.admin("PATCH", path, {"spec": {"v": 2}})
            await read_nearby_snapshot(two.store)
            assert {(x.lease.resource.lun, x.liveness) for x in await two.store.leases()} == {("a", Liveness.LIVE)}
            assert [x.holder.node for x in await two.store.nodes() if x.damaged] == ["node-1"]
            with pytest.raises(EnforcerError, match="cannot be read"):
                await two.store.fence_confirm("node-1", one.holder.boot_id, "root")
            with pytest.raises(EnforcerError):
                await two.store.retire("node-1")
            assert isinstance(await two.take("a"), Denied)
        await two.must_take("c")
        with pytest.raises(EnforcerError, match="the lease of a cannot be read"):
            require_readable(await two.store.leases())

    play(cluster, scenario)


@pytest.mark.thorough
def test_a_daemon_goes_on_beside_a_peer_whose_records_are_all_malformed(etcd_cluster, tmp_path):
    one, layout = Whole(etcd_cluster, 1, tmp_path), KeyLayout(etcd_cluster.cluster.replace("/", "-"))
    keys = [each("node-2") for each in (layout.node, layout.seen, layout.conflict, layout.join, layout.last_grant)]
    keys += [layout.fence("node-2", "b"), layout.resource(ResourceId("x"), "node-2"), layout.mounts + "node-2"]
    keys += [layout.seen_records + "a/b", layout.seen("node-1")]
    seen = write_seen(Holder("node-2", "b", "s"), frozenset({LUN, "about-names:" + "9" * 5000}), "digest")
    asyncio.run(write(etcd_cluster, put(layout.seen("node-2"), seen), put(layout.join("node-2"), b"")))
    with ExitStack() as stack:
        one.start(stack)
        pace.until(LONG_S, (one.place / "state/seen.json").exists, "the first round")
        asyncio.run(write(etcd_cluster, *(put(key, b'{"v":1,"boot_id":7}') for key in keys)))
        one.comes_to_find(("peer-unknown", "node-2"))
        assert one.rows() == [("node-1", "ok", "on"), ("node-2", "unknown", "unknown")]
        for words in ("status", "who", "who --cluster", "metrics", "node list"):
            said = enforcer("--socket", one.socket, *words.split())
            print(said.out)
            assert not said.err and "did not answer" not in said.out, said

        def unknown():
            return [x["node"] for x in answer("who", socket=one.socket)["nodes"] if x.get("luns_unknown")]

        pace.until(LONG_S, lambda: unknown() == ["node-2"], "the repair of its own record")
        asyncio.run(write(etcd_cluster, delete(layout.node("node-2"))))  # a first grant would wait for its answer
        assert one.ask("mount") != 0
        assert json.loads((one.place / "state/seen.json").read_text()) == {LUN: ["node-2"]}
        asyncio.run(write(etcd_cluster, put(layout.seen("node-2"), seen)))
        pace.until(LONG_S, lambda: one.ask("mount") == 0, "a mount")


def test_the_refusal_for_a_dead_node_with_an_unreadable_list_ends_by_its_remedy(etcd_cluster):
    async def scenario(c):
        def against():
            return uses.check([ResourceId("a")], Mode.EX, LONG_S, granted=True)

        one, two = await two_nodes(c)
        await one.crash()
        await write(c, delete(KeyLayout(c.cluster).node("node-1")))
        await damage_list(c, one)
        uses = PeerUses(two.store, two.holder, SimpleNamespace(alone=False))
        assert await against()
        await two.store.fence_confirm("node-1", one.holder.boot_id, "root")
        assert (await against()).remedy.endswith("enforcer node retire node-1")
        await two.store.retire("node-1")
        await two.must_take("a")
        assert not await against()

    play(etcd_cluster, scenario)


def test_a_malformed_key_of_a_lease_blocks_its_lun_and_is_named_as_a_damaged_fencing_is(etcd_cluster):
    async def scenario(c):
        (_, two), layout = await two_nodes(c), KeyLayout(c.cluster)
        keys = {layout.resources + "c/node-1", layout.fence("node-1", "earlier")}
        await write(c, *(put(key, b"x") for key in keys))
        assert {x.damaged for x in await two.store.nodes()} == {"", *keys}
        assert isinstance(await two.take("c"), Denied)

    play(etcd_cluster, scenario)
