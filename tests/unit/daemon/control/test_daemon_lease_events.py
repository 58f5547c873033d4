# SPDX-License-Identifier: GPL-2.0-or-later
"""Whoever subscribes learns of leases that are taken, given back, lost or taken over."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

import pytest
from lab_events import Mounting, subscribe
from lab_node import ME, SECOND, B, Node, run, turn
from lab_waiting import LONG_S

from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.fencing.node_events import NodeEvents
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.lease_events import LeaseEvents
from enforcer.daemon.named_leases.leases import NamedLeaseRequest, NamedLeases
from enforcer.daemon.named_leases.owner_process import reopen_owner
from enforcer.kernel.tables import start_ticks
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Holder


def words(events: list[Mapping[str, Any]]) -> list[str]:
    return [event["event"] for event in events]


def test_a_lease_is_reported_when_it_is_taken_released_or_lost(node: Node) -> None:
    async def scenario() -> None:
        mounting = Mounting(node)
        node.leases._ledger.listener = mounting.leases.on_leases_changed
        subscriber = await subscribe(mounting.news)
        second = node.there[SECOND]
        await node.hold(second)
        await node.leases.releaser.release_unused()
        _, taken, gone = await subscriber.next(3)
        assert words([taken, gone]) == ["lease-taken", "lease-gone"] and gone["why"] == "given back"
        assert (taken["resource"], taken["mode"], taken["token"]) == ("wwn-b", "EX", gone["token"])
        node.count(SECOND, uses=1)
        await node.hold(second)
        del node.store.records[B, "node-1"]
        await node.leases.comparison.refresh()
        _, lost = await subscriber.next(2)
        assert (lost["event"], lost["why"]) == ("lease-gone", "lost")

    run(scenario())


def test_every_node_reports_that_a_holder_was_fenced_and_who_took_its_lease(node: Node) -> None:
    async def scenario() -> None:
        news = EventPublisher("node-1")
        subscriber, nodes = await subscribe(news), NodeEvents(news, node.store)
        node.store.hold(B)
        node.store.fenced["node-7", "boot-of-long-ago"] = "2026-01-01T00:00:00Z"
        await nodes.on_leases(await node.store.leases())
        del node.store.present["node-2"]
        await nodes.on_leases(await node.store.leases())
        node.store.fenced["node-2", "boot-9"] = "2026-12-24T10:00:00Z"
        node.store.records.clear()
        node.store.hold(B, Holder("node-3", "boot-1", "session"))
        node.store.present["node-3"] = Holder("node-3", "boot-1", "session")
        await nodes.on_leases(await node.store.leases())
        _, fenced, taken = await subscriber.next(3)
        assert (fenced["event"], fenced["fenced"], fenced["fenced_boot_id"]) == ("node-fenced", "node-2", "boot-9")
        assert (taken["event"], taken["from"], taken["holder"]) == ("taken-over", "node-2", "node-3")
        assert subscriber.told == []

    run(scenario())


def test_a_node_that_joins_a_shared_lease_takes_nothing_over(node: Node) -> None:
    async def scenario() -> None:
        news = EventPublisher("node-1")
        subscriber, nodes = await subscribe(news), NodeEvents(news, node.store)
        node.store.hold(B, mode=Mode.CW)
        del node.store.present["node-2"]
        await nodes.on_leases(await node.store.leases())
        node.store.hold(B, Holder("node-3", "boot-1", "session"), Mode.CW)
        await nodes.on_leases(await node.store.leases())
        await turn(50)
        assert words(subscriber.told) == ["live"]

    run(scenario())


@pytest.mark.parametrize("fenced", [True, False])
def test_a_fencing_between_two_reads_is_reported_and_a_released_lease_is_not(node: Node, fenced: bool) -> None:
    async def scenario() -> None:
        news = EventPublisher("node-1")
        subscriber, nodes = await subscribe(news), NodeEvents(news, node.store)
        node.store.hold(B)
        await nodes.on_leases(await node.store.leases())
        if fenced:
            node.store.fenced["node-2", "boot-9"] = "2026-12-24T10:00:00Z"
        node.store.records.clear()
        node.store.present["node-3"] = Holder("node-3", "boot-1", "session")
        node.store.hold(B, node.store.present["node-3"])
        await nodes.on_leases(await node.store.leases())
        await turn(50)
        assert words(subscriber.told) == ["live", *(["node-fenced", "taken-over"] if fenced else [])]

    run(scenario())


def test_a_quiet_round_asks_the_store_for_nothing_more(node: Node) -> None:
    async def scenario() -> None:
        nodes = NodeEvents(EventPublisher("node-1"), node.store)
        node.store.hold(B)
        for _ in range(3):
            await nodes.on_leases(await node.store.leases())
        assert node.store.calls.count("fences") == 1

    run(scenario())


def test_a_session_that_was_not_renewed_loses_all_leases_until_it_goes_on(node: Node) -> None:
    async def scenario() -> None:
        mounting = Mounting(node)
        node.leases._ledger.listener = mounting.leases.on_leases_changed
        await node.take(node.there[SECOND])
        subscriber = await subscribe(mounting.news)
        for live in (True, False, False, True):
            mounting.leases.on_session_state(live=live)
        before, _, lost, again = await subscriber.next(4)
        assert (lost["event"], lost["why"], lost["id"]) == ("lease-gone", "lost", before["id"])
        assert (again["event"], again["token"]) == ("lease-taken", before["token"])
        mounting.leases.on_session_state(live=False)
        node.leases.acquirer.end_permit(1)
        await node.leases.releaser.release_unused()
        await subscriber.next()
        assert subscriber.told == [], "it was told as lost already"

    run(scenario())


def test_a_lease_for_a_name_is_reported_like_one_for_a_disk(node: Node, tmp_path: Path) -> None:
    async def scenario() -> None:
        news = EventPublisher("node-1")
        subscriber, hears = await subscribe(news), LeaseEvents(news)
        client = LeaseClient(node.store, ME, lambda: None, multi_attached=None)
        names = NamedLeases(client, tmp_path, cast(Any, None), hears.on_notice)
        owner = reopen_owner(os.getpid(), start_ticks(os.getpid()))
        assert owner is not None
        named = await names.acquire(NamedLeaseRequest("vip/web", owner, outlives_owner=True))
        _, taken = await subscriber.next(2)
        assert (taken["event"], taken["name"], taken["token"]) == ("lease-taken", "vip/web", named.token)
        again = EventPublisher("node-1")
        LeaseEvents(again).on_restored(names.held())
        (still, _) = await (await subscribe(again)).next(2)
        assert (still["id"], still["token"], still["now"]) == (taken["id"], named.token, True)
        await names.release("vip/web", within_s=LONG_S)
        (gone,) = await subscriber.next()
        assert (gone["event"], gone["name"], gone["why"]) == ("lease-gone", "vip/web", "given back")

    run(scenario())


def test_the_watch_over_names_sleeps_until_one_is_held(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = list[None]()

    async def tick(_every_s: float) -> None:
        rounds.append(await asyncio.sleep(0))

    async def scenario() -> None:
        names = NamedLeases(
            LeaseClient(node.store, ME, lambda: None, multi_attached=None), tmp_path, cast(Any, None), lambda *_: None
        )
        running = asyncio.create_task(names.run())
        await turn()
        owner = reopen_owner(os.getpid(), start_ticks(os.getpid()))
        assert owner is not None and not rounds
        await names.acquire(NamedLeaseRequest("vip/web", owner, outlives_owner=True))
        await turn(10)
        assert len(rounds) > 1
        running.cancel()

    monkeypatch.setattr("enforcer.daemon.named_leases.leases.tick", tick)
    run(scenario())
