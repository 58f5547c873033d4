# SPDX-License-Identifier: GPL-2.0-or-later
"""The node's session: one node, one name, and a deadline that is over before the session is."""

from __future__ import annotations

import asyncio
import time

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Proxy

from enforcer.model.deadlines import margin_s
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Holder
from enforcer.stores.etcd import session as etcd_session
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, LeaseLost, StoreUnavailable


def session(c: Cluster, boot: str, run: str, *, ttl_s: int = 30, url: str = "") -> EtcdSession:
    return EtcdSession(
        EtcdClient([url or str(c.where)], per_try_s=30.0),
        c.cluster,
        Holder("node-1", boot, run),
        ttl_s=ttl_s,
        tiers=FencingTiers(),
        former_names=(),
    )


def test_the_deadline_counts_from_before_the_renewal_was_sent(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        one = session(c, "boot-1", "s1", ttl_s=10)
        assert one.deadline_ns == 0
        before = boot_ns()
        facts = await one.open()
        assert facts.ttl_s == 10
        assert before <= one.deadline_ns - int((10 - margin_s(10)) * 1e9) <= boot_ns()
        before = boot_ns()
        t0 = await one.renew()
        assert before <= t0 <= boot_ns()
        assert one.deadline_ns == t0 + int((10 - 0.52) * 1e9)

    play(etcd_cluster, scenario)


def test_the_same_run_goes_on_with_its_session(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        facts = await session(c, "boot-1", "s1").open()
        assert await session(c, "boot-1", "s1").open() == facts

    play(etcd_cluster, scenario)


@pytest.mark.thorough
def test_an_older_session_is_waited_for_and_a_living_one_refuses_the_name(
    etcd_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_session, "SLACK_S", 1.0)

    async def scenario(c: Cluster) -> None:
        await session(c, "boot-1", "s1", ttl_s=1).open()
        second = session(c, "boot-2", "s2", ttl_s=10)  # the third waits for twice that
        begun = time.monotonic()
        await second.open()
        assert time.monotonic() - begun > 0.5, "it was not pushed aside"

        async def keep_alive() -> None:
            while True:
                await second.renew()
                await asyncio.sleep(0.2)

        renewing = asyncio.create_task(keep_alive())
        with pytest.raises(BadConfiguration, match="two nodes use the name 'node-1': boot id boot-2") as refused:
            await session(c, "boot-3", "s3").open()
        assert refused.value.hint
        renewing.cancel()
        assert second.deadline_ns > boot_ns(), "and the living one was not disturbed"

    play(etcd_cluster, scenario)


def test_an_expired_session_is_lost_and_can_be_reopened(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        one = session(c, "boot-1", "s1", ttl_s=1)
        first = await one.open()
        await asyncio.sleep(0.6)
        assert one.deadline_ns <= boot_ns(), "over here ..."
        assert (await session(c, "boot-1", "s1").open()) == first, "... before it is over there"
        await asyncio.sleep(2.0)
        with pytest.raises(LeaseLost):
            await one.renew()
        assert (one.facts, one.deadline_ns) == (None, 0)
        again = await one.open()
        assert again.create_revision > first.create_revision

    play(etcd_cluster, scenario)


def test_two_nodes_that_start_at_once_do_not_both_get_the_name(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        async with Proxy(etcd.url) as proxy:
            proxy.fate, proxy.wanted = "delay", lambda request: b"request_put" in request
            late = asyncio.create_task(session(c, "boot-1", "s1", url=proxy.url).open())
            await proxy.meeting.wait()  # it has seen that the name is free
            quick = session(c, "boot-2", "s2")
            await quick.open()
            proxy.go.set()
            await asyncio.sleep(0.1)
            await quick.renew()
            late.cancel()

    play(etcd_cluster, scenario)


def test_a_session_whose_answer_was_lost_is_found_again(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        async with Proxy(etcd.url) as proxy:
            proxy.fate = "lose-answer"
            proxy.wanted = lambda request: b"request_put" in request and proxy.met == 0
            one = session(c, "boot-1", "s1", url=proxy.url)
            facts = await one.open()
            assert proxy.met == 1
            assert one.facts == facts
            await one.renew()

    play(etcd_cluster, scenario)


def test_a_write_that_is_held_up_delays_no_session_and_does_not_end_it_later(
    etcd_cluster: Cluster, etcd: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_session, "_RESEND_S", 0.1)
    monkeypatch.setattr(etcd_session, "OPEN_S", 1000.0)

    async def scenario(c: Cluster) -> None:
        async with Proxy(etcd.url) as proxy:
            proxy.fate = "delay"
            proxy.wanted = lambda request: b"request_put" in request and proxy.met == 0
            one = session(c, "boot-1", "s1", url=proxy.url)
            async with asyncio.timeout(25):  # less than the client gives one try
                facts = await one.open()
            proxy.go.set()
            await asyncio.sleep(0.1)
            await one.renew()
            assert (proxy.met, one.facts) == (1, facts)

    play(etcd_cluster, scenario)


def test_a_renewal_whose_second_half_is_silent_reports_why_and_moves_no_deadline(
    etcd_cluster: Cluster, etcd: EtcdServer
) -> None:
    async def scenario(c: Cluster) -> None:
        async with Proxy(etcd.url) as proxy:
            one = session(c, "boot-1", "s1", url=proxy.url)
            await one.open()
            before = one.deadline_ns
            proxy.fate, proxy.wanted = "delay", lambda request: b"/v3/kv/txn" in request
            begun = time.monotonic()
            with pytest.raises(StoreUnavailable, match=r"did not answer: .*no answer within"):
                await one.renew(budget_s=8)  # the reason has an eighth of it to come before the time-out
            assert time.monotonic() - begun < 30
            assert one.deadline_ns == before, "a keep-alive alone is no renewal"

    play(etcd_cluster, scenario)
