# SPDX-License-Identifier: GPL-2.0-or-later
"""With every lease store, a node that only looks on tells that another one was fenced, and who has its leases now."""

from __future__ import annotations

import asyncio

import pytest
from lab_asking import play
from lab_cluster import Cluster, until

from enforcer.daemon.control.events import Event, EventPublisher
from enforcer.daemon.fencing.node_events import NodeEvents
from enforcer.model.lease import Granted, Liveness


def test_a_takeover_is_reported_by_an_observing_node(cluster: Cluster) -> None:
    if cluster.kind == "sqlite":
        pytest.skip("it serves one node, so nobody looks on")

    async def scenario(c: Cluster) -> None:
        looks, lost, takes = [await c.boot(name) for name in ("node-1", "node-2", "node-3")]
        news, told = EventPublisher("node-1"), list[Event]()

        async def take(event: Event) -> None:
            told.append(event)

        listening = asyncio.ensure_future(news.stream({}, take, asyncio.get_running_loop().create_future()))
        hears = NodeEvents(news, looks.store)
        await lost.must_take("a")
        await hears.on_leases(await looks.store.leases())
        await lost.crash()

        async def is_gone() -> bool:
            (held,) = await looks.store.leases()
            return held.liveness is not Liveness.LIVE

        await until(is_gone)
        await hears.on_leases(await looks.store.leases())
        await looks.store.fence_confirm("node-2", lost.holder.boot_id, "test")
        assert isinstance(await takes.take("a"), Granted)
        await hears.on_leases(await looks.store.leases())

        async def all_told() -> bool:
            return len(told) >= 3

        await until(all_told)
        listening.cancel()
        assert [event["event"] for event in told] == ["live", "node-fenced", "taken-over"]
        assert (told[1]["fenced"], told[2]["from"], told[2]["holder"]) == ("node-2", "node-2", "node-3")

    play(cluster, scenario)
