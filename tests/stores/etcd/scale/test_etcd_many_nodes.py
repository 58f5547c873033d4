# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node says to a real etcd does not grow with the number of nodes. Requests and bytes are counted, not times."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import sys
import threading
from collections.abc import Awaitable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Node
from lab_engines import Absence
from lab_engines import Etcd as Engine
from lab_states import entries

from enforcer.daemon.health import report as health_report
from enforcer.model.lease import Denied, Holder, Liveness
from enforcer.model.node_state import GateState, GuardLevel
from enforcer.stores.etcd import record_cache
from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.api import Etcd, delete, get_prefix, get_written, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import KeyLayout, write_node, write_seen
from enforcer.stores.interface import StoreReader
from enforcer.util.errors import StoreUnavailable
from tools.lab.servers.etcd import EtcdServer as Members
from tools.rig import many_luns
from tools.scaling.fleet_node import Member, Site, daemon_of
from tools.scaling.traffic import CountingClient, Traffic

pytestmark = pytest.mark.thorough

KIB = 1024
FEW, MANY = 10, 300  # nodes
LUNS = frozenset(f"wwn-0x5000c500a{number:07x}" for number in range(100))


async def write(etcd: Etcd, ops: Iterable[Json]) -> None:
    for at in range(0, len(every := list(ops)), 50):
        await etcd.write([], every[at : at + 50], budget_s=30)


async def join(cluster: Cluster, count: int) -> None:
    """Other nodes that live and see a hundred LUNs each."""
    layout, client = KeyLayout(cluster.cluster), EtcdClient([str(cluster.where)])
    them = [Holder(f"other-{number:04}", "b" * 36, "s" * 32) for number in range(count)]
    await write(Etcd(client), (put(layout.node(each.node), write_node(each)) for each in them))
    await write(Etcd(client), (put(layout.seen(each.node), write_seen(each, LUNS, "d" * 64)) for each in them))
    await client.close()


async def ask(node: Node) -> StoreReader:
    """What the daemon asks in each of its rounds."""
    now = await node.store.take_snapshot()
    await now.leases()
    await now.last_grants()
    await now.nodes()
    now.posted_conflicts()
    return now


async def costs(client: CountingClient, work: object) -> Traffic:
    before = client.traffic
    await work
    return client.traffic - before


async def quiet(cluster: Cluster, nodes: int) -> tuple[Node, CountingClient]:
    """A node that knows all others already."""
    await join(cluster, nodes)
    client = CountingClient([str(cluster.where)], per_try_s=30)
    node = await cluster.boot("node-1", client=client)
    await node.store.publish(LUNS, "d" * 64)
    assert len(await (await ask(node)).nodes()) == nodes + 1
    return node, client


@pytest.mark.parametrize("nodes", [FEW, MANY])
def test_a_quiet_round_is_one_small_request_in_a_cluster_of_any_size(quiet_cluster: Cluster, nodes: int) -> None:
    async def scenario(c: Cluster) -> None:
        node, client = await quiet(c, nodes)
        cost = await costs(client, ask(node))
        assert cost.requests == 1 and cost.bytes < KIB
        assert (await costs(client, node.session.renew())).bytes + cost.bytes < 3 * KIB

    play(quiet_cluster, scenario)


def test_one_change_costs_what_has_changed(quiet_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        node, client = await quiet(c, MANY)
        other = await c.boot("node-2")
        granted = await other.must_take("a")
        assert (await costs(client, ask(node))).bytes < 8 * KIB, "a lease that was taken"
        assert [h.lease.holder.node for h in await (await ask(node)).leases()] == ["node-2"]
        await other.give(granted.token, "a")
        await other.crash()
        assert (await costs(client, ask(node))).bytes < 24 * KIB, "a lease and a session that are gone"
        now = await ask(node)
        assert await now.leases() == () and "node-2" not in {each.holder.node for each in await now.nodes()}

    play(quiet_cluster, scenario)


async def lines_of(work: Awaitable[None]) -> int:
    """Count the lines that it runs of the product, in any thread. The client's depend on how the bytes arrive."""
    lines = 0

    def count(frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        file = frame.f_code.co_filename
        return count if "/enforcer/" in file and not file.endswith(("http1.py", "client.py")) else None

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())  # only a new thread is traced
    threading.settrace(count)
    sys.settrace(count)
    try:
        await work
    finally:
        sys.settrace(None)
        threading.settrace(None)
    return lines


def test_a_round_does_no_work_for_each_node_and_little_after_a_new_state(own_etcd: EtcdServer, tmp_path: Path) -> None:
    many_luns.make(tmp_path, 2, mounted=0)
    guards = dict.fromkeys(LUNS, GuardLevel.ENFORCE)

    async def work_among(nodes: int) -> tuple[int, int]:
        site = Site((own_etcd.url,), f"of-{nodes}", tmp_path)
        await join(Cluster("etcd", own_etcd.url, cluster=site.cluster), nodes)
        me, other = Member(site, "node-1"), Member(site, "node-2")
        await other.join(entries(other.holder.boot_id, **guards))
        await me.session.open()
        daemon = daemon_of(me, site)
        for _ in range(3):
            await daemon.reconciler.run_once()
        when_quiet = await lines_of(daemon.reconciler.run_once())
        await other.store.publish(entries(other.holder.boot_id, GateState.OFF, **guards), "d" * 64)
        after_a_state = await lines_of(daemon.reconciler.run_once())
        assert not daemon.state.error
        for member in (me, other):
            await member.client.close()
        return when_quiet, after_a_state

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(health_report, "boot_ns", lambda: 0)  # now and then, a round reads this node's own status
        few, many = (asyncio.run(work_among(nodes)) for nodes in (FEW, MANY))
    assert many[0] == few[0]
    assert many[1] - few[1] < len(LUNS) // 2 * (MANY - FEW), "it does not read the LUNs of all nodes again"


def test_a_lease_costs_the_same_in_a_cluster_of_any_size(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        taken = []
        for nodes in (FEW, MANY):
            cluster = Cluster("etcd", etcd.url)
            node, client = await quiet(cluster, nodes)
            taken.append(await costs(client, node.must_take("a")))
            await cluster.close()
        few, many = taken
        assert few.requests == many.requests == 2, "one that reads and one that writes"
        assert many.bytes - few.bytes < 100, "a revision may have one digit more"

    play(etcd_cluster, scenario)


def test_a_refusal_for_a_known_holder_is_one_request_and_a_new_holder_is_found(quiet_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        node, client = await quiet(c, FEW)
        for name in ("node-2", "node-3"):
            other = await c.boot(name)
            granted = await other.must_take("a")
            refused = await node.take("a")
            assert isinstance(refused, Denied)
            assert [(held.lease.holder.node, held.liveness) for held in refused.blocking] == [(name, Liveness.LIVE)]
            assert (await costs(client, node.take("a"))).requests == 1
            await other.give(granted.token, "a")

    play(quiet_cluster, scenario)


def test_what_has_not_changed_is_not_published_again(quiet_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await one.store.publish(LUNS, "d")
        await two.store.take_snapshot()  # from its answer on this node watches, which the next one shows
        before = await two.store.take_snapshot()
        await one.store.publish(LUNS, "d")
        assert await two.store.take_snapshot() is before, "nobody has to read anything again"
        await one.store.publish(LUNS, "e")
        assert {each.policy_digest for each in await two.store.nodes()} == {"e", ""}

    play(quiet_cluster, scenario)


@pytest.mark.parametrize("seed", range(3))
def test_the_copy_always_is_what_a_whole_read_gives(
    etcd_cluster: Cluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Whatever is written, deleted and compacted meanwhile, and whoever else reads the same copy or gives up."""
    monkeypatch.setattr(record_cache, "FIRST_PAGE", 3)
    monkeypatch.setattr(record_cache, "REREAD_FRACTION", 0.3)
    chance = random.Random(seed)

    async def scenario(c: Cluster) -> None:
        layout, client = KeyLayout(c.cluster), EtcdClient([str(c.where)], per_try_s=30)
        etcd, copy = Etcd(client), RecordCache(Etcd(client), KeyLayout(c.cluster))
        kinds = (layout.nodes, layout.resources, layout.seen_records)

        async def change() -> None:
            for number in range(150):
                kind = chance.choice(kinds)
                keys = [f"{kind}{each}" for each in chance.sample(range(60), chance.choice((1, 1, 2, 9)))]
                await write(etcd, [delete(k) if chance.random() < 0.5 else put(k, b"%d" % len(keys)) for k in keys])
                if number % 50 == 49:  # a read is begun again for no more than two compactions
                    now = (await etcd.read([get_prefix(layout.root)], budget_s=30)).revision
                    with contextlib.suppress(EtcdRefused):  # nothing was written since the last one
                        await client.call("/kv/compaction", {"revision": str(now)}, budget_s=30)
                await asyncio.sleep(chance.random() * 0.004)

        async def compare() -> None:
            last = 0
            while last == 0 or not changing.done():
                reading = asyncio.create_task(copy.read(budget_s=30))
                if chance.random() < 0.3:
                    await asyncio.sleep(chance.random() * 0.004)
                    reading.cancel()
                with contextlib.suppress(asyncio.CancelledError, EtcdRefused):  # the revision may be compacted by now
                    found = await reading
                    assert found.revision >= last
                    last = found.revision
                    asked = [get_written(kind, 0, 100, revision=found.revision) for kind in kinds]
                    assert tuple(found.below[kind] for kind in kinds) == (await etcd.read(asked, budget_s=30)).ranges

        changing = asyncio.create_task(change())
        await asyncio.gather(changing, *(compare() for _ in range(3)))
        await compare()
        await client.close()

    play(etcd_cluster, scenario)


def test_more_than_fits_into_one_answer_is_read_in_pages(etcd_cluster: Cluster) -> None:
    """Nodes with thousands of LUNs: our client refuses an answer of more than 16 MiB."""

    async def scenario(c: Cluster) -> None:
        layout, client = KeyLayout(c.cluster), EtcdClient([str(c.where)], per_try_s=30)
        luns = frozenset(f"{lun}-{number}" for lun in LUNS for number in range(120))
        for number in range(40):
            holder = Holder(f"other-{number}", "b", "s")
            value = write_seen(holder, luns, "d")
            await Etcd(client).write([], [put(layout.seen(holder.node), value)], budget_s=30)
        assert 40 * len(value) > 12 << 20, "in base64 it is a third more"
        node = await c.boot("node-1")
        assert {len(each.luns) for each in await node.store.nodes()} == {0, len(luns)}
        await client.close()

    play(etcd_cluster, scenario)


def test_a_restored_etcd_is_read_as_a_whole(tmp_path: Path) -> None:
    """Once it has come further than before, and even if it holds as many records. Until then it is not believed."""
    server = Members(tmp_path)
    data, kept = tmp_path / server.members[0].name, tmp_path / "backup"

    async def leases(node: Node) -> set[str]:
        return {str(held.lease.resource) for held in await node.store.leases()}

    async def scenario() -> None:
        cluster = Cluster("etcd", server.url)
        node = await cluster.boot("node-1")
        token = (await node.must_take("before")).token
        server.kill()
        shutil.copytree(data, kept)
        server.start()
        await node.give(token, "before")
        await node.must_take("after")
        assert await leases(node) == {"after"}
        server.kill()
        shutil.rmtree(data)
        kept.rename(data)
        server.start()
        with pytest.raises(StoreUnavailable, match="went back in time"):
            await leases(node)
        client = EtcdClient([server.url])
        for _ in range(10):
            await Etcd(client).write([], [put("/something", b"")], budget_s=30)
        await client.close()
        assert await leases(node) == {"before"}
        await cluster.close()

    server.start()
    try:
        asyncio.run(scenario())
    finally:
        server.stop()


@pytest.mark.parametrize("engine", ["etcd"], indirect=True)
def test_a_copy_alone_permits_and_reports_nothing(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:

    async def scenario(e: Engine) -> None:
        node = await e.boot("node-1")
        assert (await ask(node)) is not None
        await e.away(Absence.KILLED)
        e.hurry(monkeypatch)
        with pytest.raises(StoreUnavailable):
            await node.store.take_snapshot()
        assert isinstance(await node.take("a", budget_s=0.5), Denied)

    play(engine, scenario)
