# SPDX-License-Identifier: GPL-2.0-or-later
"""The taint out-of-service frees the leases of a node that is gone, and of no other."""

from __future__ import annotations

import asyncio
import math

import pytest
from lab_asking import play
from lab_block_nodes import released_node
from lab_cluster import until
from lab_kubernetes import refused, until_gone
from released_versions import V0_5

from enforcer.model.lease import LeaseStatus
from enforcer.stores.kubernetes import session as kubernetes_session
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, StoreUnavailable


async def pair(c, ttl_s=1):
    """node-1 holds the LUN a, and has a short ttl."""
    two, c.ttl_s = await c.boot("node-2"), ttl_s
    one = await c.boot("node-1")
    await one.must_take("a")
    return one, two


def test_a_node_that_is_gone_and_tainted_is_taken_over_and_gets_nothing_any_more(kubernetes):
    async def scenario(c):
        one, two = await pair(c)
        await until_gone(two, "a")
        assert refused(await two.take("a")).startswith("stranded")
        c.taint("node-1")
        await two.must_take("a")
        assert list(await two.store.fences()) == [("node-1", "boot-of-node-1")]
        c.taint("node-1", tainted=False)
        with pytest.raises(LeaseLost, match="confirmed fenced"):
            await one.session.renew(budget_s=30)
        assert "confirmed fenced" in refused(await one.take("b"), LeaseStatus.UNKNOWN)

    play(kubernetes, scenario)


def test_a_taint_frees_nothing_before_the_session_has_stood_still_for_its_ttl(kubernetes):
    async def scenario(c):
        _, two = await pair(c, ttl_s=600)
        c.taint("node-1")
        assert refused(await two.take("a")).startswith("in use on node-1")
        with pytest.raises(EnforcerError, match="is live") as early:
            await two.store.fence_confirm("node-1", "boot-of-node-1", "root")
        assert early.value.hint.startswith("if it is off, repeat this in ")

    play(kubernetes, scenario)


@pytest.mark.parametrize("sees", ["the taint", "no answer about its Node"])
def test_a_renewing_node_that_is_tainted_and_then_partitioned_is_not_taken_over(kubernetes, sees):
    async def no_nodes(_method, path, _payload, send):
        if "/api/v1/nodes/" in path:
            raise StoreUnavailable("no answer")
        return await send()

    async def scenario(c):
        one, two = await pair(c)
        c.taint("node-1")
        c.wire(one).fate = None if sees == "the taint" else no_nodes
        await one.session.renew(budget_s=30)
        await until_gone(two, "a")
        assert refused(await two.take("a")).startswith("stranded")
        assert await two.store.fences() == {}

    play(kubernetes, scenario)


def test_a_waiting_node_trusts_a_taint_that_was_removed_and_set_again(kubernetes):
    async def scenario(c):
        one, two = await pair(c)
        c.taint("node-1")
        await one.session.renew(budget_s=30)
        await until_gone(two, "a")
        c.admin("DELETE", "/api/v1/nodes/node-1")
        assert refused(await two.take("a")).startswith("stranded")
        c.taint("node-1")
        assert refused(await two.take("a")).startswith("stranded"), "a missing Node shows no removal"
        c.taint("node-1", tainted=False)
        assert refused(await two.take("a")).startswith("stranded")
        c.taint("node-1")
        await two.must_take("a")

    play(kubernetes, scenario)


def test_a_renewal_of_any_version_voids_the_record_of_a_removed_taint(kubernetes):
    """The keeper of 0.5.0 does not know that field, and writes it back."""

    async def scenario(c):
        two = await c.boot("node-2")
        async with released_node(c, "node-1", 1, V0_5) as old:
            assert await old("take", "a", "EX") == ""
            for _ in range(2):
                c.taint("node-1")
                await old("renew")
                await until_gone(two, "a")
                assert refused(await two.take("a")).startswith("stranded")
                c.taint("node-1", tainted=False)
                assert refused(await two.take("a")).startswith("stranded")
            c.taint("node-1")
            await two.must_take("a")

    play(kubernetes, scenario)


def test_a_renewal_that_comes_before_the_fencing_fact_wins(kubernetes):
    async def scenario(c):
        one, two = await pair(c)
        await until_gone(two, "a")
        c.taint("node-1")

        async def renew_first(method, path, _payload, send):
            if method == "PUT" and path.endswith("nodesessions/node-1"):
                await one.session.renew(budget_s=30)
            return await send()

        c.wire(two).fate = renew_first
        assert refused(await two.take("a")).startswith("in use on node-1")

    play(kubernetes, scenario)


def test_a_forgotten_taint_does_not_fence_the_next_boot(kubernetes, monkeypatch):
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0.1)

    async def scenario(c):
        _, two = await pair(c)
        c.taint("node-1")
        again = await c.boot("node-1", boot="boot-2", after=("boot-of-node-1",))
        await again.must_take("b")
        await until_gone(two, "b")
        assert refused(await two.take("b")).startswith("stranded")
        await two.must_take("a")  # the proof of the reboot outlasts the boot that gave it

    play(kubernetes, scenario)


@pytest.mark.parametrize("machine", ["the same", "another", "a twin that has renewed since"])
def test_only_a_proven_reboot_spares_the_wait_for_a_whole_ttl(kubernetes, monkeypatch, machine):
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0.1)
    monkeypatch.setattr(kubernetes_session, "REBOOT_RENEWALS", 0)

    async def scenario(c):
        one, _ = await pair(c, ttl_s=600)
        await one.session._saving
        if machine.startswith("a twin"):
            c.admin("PATCH", "nodesessions/node-1", {"spec": {"beat": 2}})
        after = () if machine == "another" else ("boot-of-node-1",)
        again = await c.boot("node-1", boot="boot-2", after=after, opens=False)
        opening, wire = asyncio.create_task(again.session.open()), c.wire(again)
        looks = math.inf if machine == "the same" else 30  # more than fit into the margin of that ttl
        await until(lambda: asyncio.sleep(0, opening.done() or len(wire.requests) > looks))
        assert opening.done() == (machine == "the same")
        opening.cancel()

    play(kubernetes, scenario)


def test_a_second_machine_gets_no_session_while_the_first_renews(kubernetes, monkeypatch):
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0)

    async def scenario(c):
        one, _ = await pair(c, ttl_s=600)
        clone = await c.boot("node-1", boot="boot-2", after=("boot-of-node-1",), opens=False)

        async def renew_first(_method, _path, _payload, send):
            await one.session.renew(budget_s=30)
            return await send()

        c.wire(clone).fate = renew_first
        with pytest.raises(BadConfiguration, match="two nodes use the name 'node-1'"):
            await clone.session.open()
        refused(await clone.take("a"), LeaseStatus.UNKNOWN)

    play(kubernetes, scenario)


def test_only_a_node_that_counts_as_live_is_worth_the_wait(kubernetes):
    async def scenario(c):
        _, two = await pair(c, ttl_s=600)
        with pytest.raises(EnforcerError) as mistyped:
            await two.store.fence_confirm("node-1", "it is live", "root")
        assert mistyped.value.hint == "enforcer who"

    play(kubernetes, scenario)
