# SPDX-License-Identifier: GPL-2.0-or-later
"""The fencing of a lost node counts for the disks that it only saw or claimed, and hides no other node."""

from __future__ import annotations

import pytest
from lab_asking import play

from enforcer.daemon.claims.peers import has_claim_on
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.disk_content import DiskContent
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.findings import Severity
from enforcer.model.node_state import FindingSummary, GuardLevel
from tests.stores.kubernetes.nodes.test_kubernetes_departures import (
    departures,
    fence,
    joined,
    system_on,
    tell,
    watch_for,
)
from tests.stores.kubernetes.test_kubernetes_watch import Time, in_ring_order


@pytest.fixture
def time(kubernetes, monkeypatch):
    return Time(kubernetes, monkeypatch)


@pytest.mark.parametrize(
    ("guard", "findings", "is_watched"),
    [
        (GuardLevel.OFF, (), True),
        (GuardLevel.ENFORCE, (FindingSummary("lun-without-rule", Severity.WARNING, 1, False, "a"),), True),
        (GuardLevel.ENFORCE, (), False),
    ],
)
def test_a_short_taint_counts_long_after_the_loss_of_a_node_that_only_sees_a_disk_without_a_rule(
    kubernetes, time, guard, findings, is_watched
):
    async def scenario(c):
        stays = await joined(c, "stays")
        await joined(c, "dead", "a", "root", guard=guard, state={"findings": findings}, uses=system_on("root"))
        time.run(stays)
        for _ in range(2):
            await watch_for(time, 900)
        c.taint("dead")
        await time.passes(ROUND_S)
        assert bool(await stays.store.fences()) == is_watched

    play(kubernetes, scenario)


@pytest.mark.parametrize(("claimed", "of_boot"), [(True, True), (True, False), (False, True)])
def test_a_short_taint_counts_long_after_the_loss_of_a_node_if_that_ends_a_claim_on_a_nameless_disk(
    kubernetes, time, claimed, of_boot
):
    async def scenario(c):
        stays = await joined(c, "stays")
        contents = frozenset({DiskContent("c41d", "9b1f", "3fa8", claimed=claimed, of_boot=of_boot).entry()})
        await joined(c, "dead", "root", uses=system_on("root"), contents=contents)
        time.run(stays)
        for _ in range(2):
            await watch_for(time, 900)
        c.taint("dead")
        await time.passes(ROUND_S)
        assert bool(await stays.store.fences()) == (claimed and of_boot)

    play(kubernetes, scenario)


def test_a_fenced_neighbour_hides_no_other_node_that_sees_the_disk(kubernetes, time):
    async def scenario(c):
        taker, near, far = await in_ring_order(c, 3)
        for node in (near, far, taker):
            await tell(node, "a")
        seen = {"a": frozenset({near.holder.node})}

        async def only_fenced():
            c.wait_for_cache("nodedisks")
            return await departures(taker).luns_with_only_fenced_peers(seen) == seen

        await fence(taker, near)
        assert not await only_fenced()
        await fence(taker, far)
        assert await only_fenced()
        again = await c.boot(far.holder.node, boot="next")  # it has not published yet
        assert not await only_fenced()
        await fence(taker, again)
        assert await only_fenced()

    play(kubernetes, scenario)


def test_a_fencing_ends_a_claim_beside_a_live_node_unless_that_claims_the_disk_too(kubernetes, time):
    async def scenario(c):
        taker, dead, live = await in_ring_order(c, 3)
        claimed = {"a": frozenset({dead.holder.node})}

        async def has_ended(claims_of_live):
            await live.store.publish(PublishedFacts(frozenset("a"), claims=claims_of_live).entries(), "")
            c.wait_for_cache("nodedisks")
            return await departures(taker).luns_with_only_fenced_peers(claimed, counts=has_claim_on) == claimed

        await dead.store.publish(PublishedFacts(frozenset("a"), claims={"a": ClaimKind.OF_BOOT}).entries(), "")
        assert not await has_ended({})
        await fence(taker, dead)
        assert await has_ended({})
        assert not await has_ended({"a": ClaimKind.OF_BOOT})

    play(kubernetes, scenario)
