# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease of a pool is freed by an eviction only when its holder is shut out of every member."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_reserving import LUN, story
from lab_waiting import LONG_S

from enforcer.daemon.reservations import membership
from enforcer.daemon.reservations.pool_evictions import evict
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Guarantee, Holder, Lease
from enforcer.model.reservations.roster import boot_of
from enforcer.stores.exclusion import judge, weakest_guarantee
from enforcer.stores.refusals import make_refusal

POOL = Pool(PoolKind.MD, "07" * 16, "books").resource
FACTS = {str(POOL): "books"}
UNSEEN = ResourceId("of-others")  # the taker cannot reserve it


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch):
    monkeypatch.setattr(membership, "WAIT_S", 0)


def holds(node, resource, guarantee=Guarantee.RESERVATION):
    lease = node.world.records.get((resource, node.name)) or node.world.hold(node.me, resource, guarantee)
    node.world.records[resource, node.name] = replace(lease, facts=FACTS)


async def holder_and_taker(world):
    one, two = world.node("node-1"), world.node("node-2")
    assert await one.mount() == ""
    holds(one, LUN)
    holds(one, POOL)
    return one, two


async def takes(node, *disks):
    """Try to free the pool, and return why not."""
    world = node.world

    async def leases():
        return tuple(map(world.witness().with_liveness, world.records.values()))

    assert await node.reservations.check_luns(disks) is None
    denied = make_refusal(judge(map(Claim, (*disks, POOL)), node.me, await leases()).blocking)
    outcome = await evict(node.reservations, SimpleNamespace(leases=leases), denied, disks, LONG_S)
    assert ((POOL, "node-1") in world.records) == (outcome is not None)
    return outcome.reason if outcome else ""


@story
async def test_the_holder_is_evicted_from_a_member_that_nobody_has_asked_for(world):
    one, two = await holder_and_taker(world)
    assert "in use on node-1" in await takes(two, ResourceId("another-member"))
    one.pauses()
    assert await takes(two, ResourceId("another-member")) == ""
    assert one.writes() == [False]


@pytest.mark.parametrize("guarantee", [Guarantee.RESERVATION, Guarantee.NONE])
@story
async def test_one_member_that_stays_open_keeps_the_pool(world, guarantee):
    one, two = await holder_and_taker(world)
    holds(one, UNSEEN, guarantee)
    two.devices.catalogue.non_volumes_on = lambda lun: two.all_devices() if lun == LUN.lun else []
    one.pauses()
    assert "stranded" in await takes(two, LUN)


@story
async def test_a_holder_that_has_added_a_member_meanwhile_keeps_the_pool(world):
    one, two = await holder_and_taker(world)
    one.pauses()

    async def adds():
        if world.roles().get("node-1") == "evicted":
            world.hold(one.me, POOL, Guarantee.RESERVATION)

    async def leases():
        return tuple(map(world.witness().with_liveness, world.records.values()))

    two.before_store = adds
    denied = make_refusal(judge([Claim(POOL)], two.me, await leases()).blocking)
    await evict(two.reservations, SimpleNamespace(leases=leases), denied, [LUN], LONG_S)
    assert world.roles()["node-1"] == "evicted" and (POOL, "node-1") in world.records


@story
async def test_a_live_holder_that_was_evicted_from_all_members_loses_the_pool(world):
    one, two = await holder_and_taker(world)
    assert await two.reservations.check_luns([LUN]) is None
    await two.reservations.evict_now(LUN.lun, [boot_of(one.me)], shared=False, force=True)
    assert await takes(two, LUN) == ""


@pytest.mark.parametrize("before", Guarantee)
@pytest.mark.parametrize("offered", Guarantee)
def test_a_pool_promises_the_weakest_of_its_members(before, offered):
    pool = Lease(POOL, Mode.EX, Holder("node-1", "boot", ""), 1, "", before)
    mixed = Guarantee.WATCHDOG if {before, offered} == {Guarantee.CUT, Guarantee.WATCHDOG} else Guarantee.NONE
    assert weakest_guarantee(offered, [pool]) is (offered if before is offered else mixed)
