# SPDX-License-Identifier: GPL-2.0-or-later
"""A write that a store carries out after its sender gave up takes nothing from a use that has begun since."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest
from lab_asking import play
from lab_late import kept_back

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Handover

TO_TWO = Handover("node-2", "boot-of-node-2", "qemu:100")


async def take(node, claim):
    return await node.store.acquire(frozenset({claim}), {}, budget_s=90)


async def weaken(node, claim, token, how):
    if how == "release":
        await node.store.release(frozenset({claim.resource}), token)
    else:
        await take(node, replace(claim, handover=TO_TWO) if how == "offer" else replace(claim, extents=((0, 8),)))


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_a_late_write_leaves_the_next_grant_as_it_is(cluster):
    async def scenario(c):
        c.schema = 2
        one = await c.boot("node-1")
        two = await c.boot("node-2")
        harmed = []
        for how, adopts in itertools.product(("release", "shrink", "offer"), (False, True)):
            claim = Claim(ResourceId(f"{how}-{adopts}", ("lv-x",)), extents=((0, 16),) if how == "shrink" else ())
            token = (await take(one, claim)).token
            await two.must_take(f"beside-{claim.resource.lun}")  # sanlock would repair half a write of its last writer
            deliver = await kept_back(one, weaken(one, claim, token, how))
            if adopts:
                await one.store.adopt()
            again = await take(one, claim)
            assert isinstance(again, Granted), again
            await deliver()
            if tuple(held.lease for held in await one.store.leases(claim.resource.lun)) != again.leases:
                harmed.append(claim.resource.lun)
        assert not harmed

    play(cluster, scenario)


@pytest.mark.parametrize("how", ["release", "shrink"])
def test_a_write_that_begins_during_the_adoption_leaves_the_next_grant_as_it_is(etcd_cluster, how):
    async def scenario(c):
        one = await c.boot("node-1")
        claim = Claim(ResourceId("a", ("lv-x",)), extents=((0, 16),))
        token = (await take(one, claim)).token
        send = one.client.call
        late = []

        async def slow_answer(*args, **options):
            answer = await send(*args, **options)
            if not options["retry"]:
                one.client.call = send
                # The first deletion only finds that the adoption has changed the revision.
                late.append(await kept_back(one, weaken(one, claim, token, how), passes=int(how == "release")))
            return answer

        one.client.call = slow_answer
        await one.store.adopt()
        again = await take(one, claim)
        await late[0]()
        assert tuple(held.lease for held in await one.store.leases()) == again.leases

    play(etcd_cluster, scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("cluster", ["sanlock"], indirect=True)
def test_a_release_of_the_daemon_before_takes_nothing_that_was_adopted(cluster):
    async def scenario(c):
        one = await c.boot("node-1")
        token = (await one.must_take("a")).token
        await (await c.boot("node-2")).must_take("b")
        deliver = await kept_back(one, one.give(token, "a"))
        await one.store.close()
        after = await c.boot("node-1")
        (adopted,) = await after.store.adopt()
        await deliver()
        assert [held.lease for held in await after.store.leases("a")] == [adopted]

    play(cluster, scenario)
