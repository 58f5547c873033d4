# SPDX-License-Identifier: GPL-2.0-or-later
"""Taken over by time: only who promised to silence itself, only when that time is over, and never half."""

from __future__ import annotations

import asyncio
import time

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Node, Proxy, until

from enforcer.model.deadlines import margin_s
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, Liveness
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.store import EtcdStore
from enforcer.util.errors import LeaseLost


async def holds(c: Cluster, guarantee: Guarantee) -> Node:
    """node-1, which has taken ``a`` with this promise."""
    node = await c.boot("node-1")
    node.store._guarantee = lambda wanted: guarantee if wanted == {ResourceId("a")} else Guarantee.NONE
    granted = await node.must_take("a")
    assert [lease.guarantee for lease in granted.leases] == [guarantee]
    return node


@pytest.mark.parametrize("guarantee", Guarantee)
def test_a_node_that_promised_silence_is_taken_over_when_its_time_is_over_and_stays_out(
    etcd_cluster: Cluster, etcd: EtcdServer, guarantee: Guarantee
) -> None:
    async def scenario(c: Cluster) -> None:
        one, two = await holds(c, guarantee), await c.boot("node-2")
        await one.crash()
        early = await two.take("a")
        assert isinstance(early, Denied) and early.blocking[0].liveness is Liveness.STRANDED
        await asyncio.sleep(margin_s(c.ttl_s) + 0.1)
        late = await two.take("a")
        if guarantee not in (Guarantee.CUT, Guarantee.WATCHDOG):
            seen = Liveness.PREEMPTIBLE if guarantee is Guarantee.RESERVATION else Liveness.STRANDED
            assert isinstance(late, Denied) and late.blocking[0].liveness is seen
            return
        assert isinstance(late, Granted) and late.token > early.blocking[0].lease.token
        assert one.session is not None
        with pytest.raises(LeaseLost, match="confirmed fenced"):
            await one.session.open()

    play(etcd_cluster, scenario)


def test_a_node_that_comes_back_before_the_write_is_not_taken_over(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        one = await holds(c, Guarantee.CUT)
        async with Proxy(etcd.url) as proxy:
            two = await c.boot("node-2", client=EtcdClient([proxy.url], per_try_s=5))
            await one.crash()
            assert isinstance(await two.take("a"), Denied)
            await asyncio.sleep(margin_s(c.ttl_s) + 0.1)
            proxy.fate, proxy.wanted = "delay", lambda request: b"request_put" in request
            taking = asyncio.create_task(two.take("a"))
            await proxy.meeting.wait()
            assert one.session is not None
            await one.session.open()
            proxy.fate = "pass"
            proxy.go.set()
            answer = await taking
            assert isinstance(answer, Denied) and answer.blocking[0].liveness is Liveness.LIVE

    play(etcd_cluster, scenario)


def test_what_is_held_already_never_comes_to_promise_more(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    """The revoker was told of it without a promise, and may not be told before the next failure."""

    async def scenario(c: Cluster) -> None:
        node = await c.boot("node-1")
        await node.must_take("a")
        node.store._guarantee = lambda _: Guarantee.CUT
        both = await node.must_take("a", "b")
        assert {lease.guarantee for lease in both.leases} == {Guarantee.NONE}
        alone = await node.must_take("c")
        assert [lease.guarantee for lease in alone.leases] == [Guarantee.CUT]

    play(etcd_cluster, scenario)


@pytest.mark.parametrize("guarantee", [Guarantee.CUT, Guarantee.RESERVATION])
def test_a_reader_that_becomes_a_writer_promises_what_a_writer_does(
    etcd_cluster: Cluster, etcd: EtcdServer, guarantee: Guarantee
) -> None:
    async def scenario(c: Cluster) -> None:
        node = await c.boot("node-1")
        node.store._guarantee = lambda _: guarantee
        for mode, promised in ((Mode.PR, Guarantee.NONE), (Mode.EX, guarantee)):
            granted = await node.store.acquire(frozenset({Claim(ResourceId("a"), mode)}), {}, budget_s=30)
            assert isinstance(granted, Granted)
            assert [lease.guarantee for lease in granted.leases] == [promised]

    play(etcd_cluster, scenario)


def test_a_reserving_node_takes_over_from_another_and_that_is_no_fencing(
    etcd_cluster: Cluster, etcd: EtcdServer
) -> None:
    async def scenario(c: Cluster) -> None:
        one, two = await holds(c, Guarantee.RESERVATION), await c.boot("node-2")
        assert isinstance(two.store, EtcdStore)
        two.store._guarantee = lambda _: Guarantee.RESERVATION
        two.store._preempts = True  # the default, for programs that preempt after the grant; the daemon evicts first
        await one.crash()
        assert isinstance(await two.take("a"), Denied), "not at once"
        await asyncio.sleep(margin_s(c.ttl_s) + 0.1)
        assert isinstance(await two.take("a"), Granted)
        assert (await two.store.leases("a"))[0].lease.guarantee is Guarantee.RESERVATION
        assert one.session is not None
        await one.session.open()
        assert isinstance(await one.take("b"), Granted), "what else it has was never in question"

    play(etcd_cluster, scenario)


def test_what_was_promised_for_one_disk_says_nothing_of_another(etcd_cluster: Cluster) -> None:
    """A disk that cannot be cut: whoever takes over its neighbour must not get it too."""

    async def scenario(c: Cluster) -> None:
        one, two = await holds(c, Guarantee.CUT), await c.boot("node-2")
        other = await one.must_take("b")
        assert [lease.guarantee for lease in other.leases] == [Guarantee.NONE]
        await one.crash()
        await two.take("a")
        await asyncio.sleep(margin_s(c.ttl_s) + 0.1)
        assert isinstance(await two.take("a"), Granted)
        denied = await two.take("b")
        assert isinstance(denied, Denied) and denied.blocking[0].liveness is Liveness.STRANDED
        assert await two.store.fences() == {}, "no mark on a disk is excused by it"
        await two.store.fence_confirm("node-1", one.holder.boot_id, "root")
        assert isinstance(await two.take("b"), Granted)

    play(etcd_cluster, scenario)


def test_a_node_that_was_away_watches_for_a_ttl_before_it_may_evict(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        one, two = await holds(c, Guarantee.RESERVATION), await c.boot("node-2")

        async def preemptible() -> bool:
            return [held.liveness for held in await two.store.leases()] == [Liveness.PREEMPTIBLE]

        await one.crash()
        await until(preemptible)
        etcd.stop()
        try:
            assert (await two.store.acquire(frozenset({Claim(ResourceId("a"))}), {}, budget_s=1.1)).blocking == ()
        finally:
            etcd.go_on()
        back = time.monotonic()
        assert "for a whole ttl" in (await two.take("a")).reason and not two.store.has_steady_contact()
        await until(preemptible)
        assert time.monotonic() - back >= c.watches_s and two.store.has_steady_contact()

    etcd_cluster.watches_s = 1
    play(etcd_cluster, scenario)
