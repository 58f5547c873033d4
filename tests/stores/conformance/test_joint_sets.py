# SPDX-License-Identifier: GPL-2.0-or-later
"""The volumes of several uses are granted and released in one call, and each lease is still that of its own use."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_asking import play

from enforcer.daemon.leases.grant.joint_grants import MAX_LEASES
from enforcer.model.clean_release import CleanRelease, Release
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Denied, Granted, LeaseStatus
from enforcer.util.errors import LeaseLost

shared = pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
keeping_records = pytest.mark.parametrize("cluster", ["etcd", "sanlock", "kubernetes"], indirect=True)


def volume(number):
    return ResourceId("wwn-a", (f"lv-{number:032}",))


def sectors(number):
    return ((2048 + 8 * number, 8),)


def facts(number):
    """The uses differ in the names of their facts too."""
    kind = {"kind": "mount", "target": f"/srv/{number}"} if number % 2 == 0 else {"kind": "open"}
    return {"volume": f"vg/{number}", **kind}


def record(number):
    return CleanRelease(volume(number), "node-1", "2026-01-01T00:00:00Z", f"state {number}", sectors(number))


def with_extents(cluster):
    """An external peer knows extents from the second schema on."""
    return replace(cluster, schema=2) if cluster.kind == "external" else cluster


async def ask(node, first, *others):
    """Ask as the daemon does: the facts of the first use are those of the set."""
    claims = {Claim(volume(first), extents=sectors(first))}
    claims |= {Claim(volume(n), extents=sectors(n), facts=facts(n)) for n in others}
    return await node.store.acquire(frozenset(claims), facts(first), budget_s=90)


async def take(node, *numbers):
    answer = await ask(node, *numbers)
    assert isinstance(answer, Granted), answer
    assert sorted(lease.resource for lease in answer.leases) == sorted(map(volume, numbers))
    return answer


async def tokens(node, *numbers):
    leases = {lease.resource: lease for lease in (await take(node, *numbers)).leases}
    return {number: leases[volume(number)].token for number in numbers}


async def refusers(node, *numbers):
    answer = await ask(node, *numbers)
    assert isinstance(answer, Denied) and answer.status is LeaseStatus.ELSEWHERE, answer
    return sorted((held.lease.resource, held.lease.holder.node) for held in answer.blocking)


async def holders(node):
    return {held.lease.resource: held.lease.holder.node for held in await node.store.leases("wwn-a")}


@shared
def test_each_lease_of_a_joint_grant_has_its_own_facts_and_extents(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        granted = await take(one, 0, 1, 2, 3)
        assert granted.fresh
        asked = {volume(n): (facts(n), sectors(n)) for n in range(4)}
        stored = [held.lease for held in await two.store.leases("wwn-a")]
        for leases in (granted.leases, stored):
            assert {x.resource: (dict(x.facts), x.extents) for x in leases} == asked
        assert len({lease.use for lease in stored}) == 4

    play(with_extents(cluster), scenario)


@shared
def test_volumes_that_are_held_elsewhere_refuse_the_set_by_name_and_the_rest_is_granted(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await take(two, 1, 3)
        assert await refusers(one, 0, 1, 2) == [(volume(1), "node-2")]
        assert await refusers(one, 0, 1, 2, 3) == [(volume(1), "node-2"), (volume(3), "node-2")]
        if c.kind != "external":  # its peer gets the uses side by side
            assert set((await holders(one)).values()) == {"node-2"}
        await take(one, 0, 2)
        assert await holders(two) == {volume(n): ("node-1", "node-2")[n % 2] for n in range(4)}

    play(with_extents(cluster), scenario)


@shared
def test_each_volume_of_a_joint_grant_moves_alone(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        ours = await tokens(one, 0, 1, 2)
        for number in (0, 2, 1):
            assert await refusers(two, number) == [(volume(number), "node-1")]
            token = ours.pop(number)
            await one.store.release(frozenset({volume(number)}), token)
            assert (await take(two, number)).token > token
            left = (held.lease for held in await two.store.leases("wwn-a") if held.lease.holder.node == "node-1")
            assert {x.resource: x.token for x in left} == {volume(n): ours[n] for n in ours}

    play(with_extents(cluster), scenario)


@keeping_records
@pytest.mark.parametrize("count", [7, 70])
def test_a_joint_release_of_several_tokens_keeps_each_clean_record(cluster, count):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        ours = await tokens(one, *range(0, count, 2)) | await tokens(one, *range(1, count, 2))
        assert len(set(ours.values())) == 2
        await take(one, count)
        await one.store.release_all([Release(volume(n), ours[n], record(n) if n != 1 else None) for n in ours])
        assert await holders(two) == {volume(count): "node-1"}
        found = [each for at in range(0, count, 7) for each in (await take(two, *range(at, at + 7))).clean_before]
        assert sorted(found, key=lambda each: each.resource) == [record(n) for n in range(count) if n != 1]

    play(cluster, scenario)


@keeping_records
def test_a_wrong_token_in_a_joint_release_keeps_only_its_own_lease(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        ours = await tokens(one, 0, 1) | await tokens(one, 2)
        told = {**ours, 1: ours[2]}  # right for another lease of the call
        with pytest.raises(LeaseLost) as lost:
            await one.store.release_all([record(n).to_release(token) for n, token in told.items()])
        assert [n for n in ours if str(volume(n)) in str(lost.value)] == [1]
        assert await holders(two) == {volume(1): "node-1"}
        assert set((await take(two, 0, 2)).clean_before) == {record(0), record(2)}
        await one.store.release_all([Release(volume(1), ours[1])])
        assert (await take(two, 1)).clean_before == ()

    play(cluster, scenario)


@keeping_records
def test_a_joint_grant_leaves_the_clean_records_of_other_volumes(cluster):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        ours = await tokens(one, *range(MAX_LEASES + 1))
        await one.store.release_all([record(n).to_release(token) for n, token in ours.items()])
        assert set((await take(two, *range(MAX_LEASES))).clean_before) == set(map(record, range(MAX_LEASES)))
        assert (await take(two, MAX_LEASES)).clean_before == (record(MAX_LEASES),)

    play(cluster, scenario)
