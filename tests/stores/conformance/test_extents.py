# SPDX-License-Identifier: GPL-2.0-or-later
"""Every store keeps leases over the same sectors apart, and lets only the two sides of a hand-over stand together."""

from __future__ import annotations

import pytest
from lab_asking import play
from lab_cluster import Cluster

from enforcer.model.disks import extents
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Granted, Handover, LeaseStatus

TO_TWO = Handover("node-2", "boot-of-node-2", "qemu:100")


@pytest.fixture
def store(cluster):
    cluster.schema = 2
    return cluster


async def gets(node, name, sectors="", mode=Mode.EX, handover=None):
    claim = Claim(ResourceId.parse(name), mode, extents.parse(sectors), handover)
    answer = await node.store.acquire(frozenset({claim}), {"comm": "test"}, budget_s=60)
    assert isinstance(answer, Granted) or answer.status is LeaseStatus.ELSEWHERE, answer
    return answer.token if isinstance(answer, Granted) else 0


def test_leases_over_one_sector_exclude_each_other_whatever_their_names(store):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        assert await gets(one, "a/p1/lv-x", "100+10 200+10", Mode.CW)
        assert not await gets(two, "a/p1/lv-y", "209+5", Mode.CW)
        assert not await gets(two, "a/p2", "0+101")
        assert not await gets(two, "a/p1/lv-x/change")
        assert not await gets(two, "a/p1/lv-unknown")
        assert await gets(two, "a/p1/lv-y", "110+90")
        assert await gets(two, "a/p1/lv-x", "100+10", Mode.CW)
        assert await gets(two, "a/p1/vg")
        assert await gets(two, "b/lv-z", "100+10")

    play(store, scenario)


def test_a_lease_grows_shrinks_and_is_adopted_with_its_sectors(store):
    many = " ".join(f"{n}000+8" for n in range(1, 300))

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        assert 0 < await gets(one, "a/lv-x", "0+8") < await gets(one, "a/lv-x", f"0+8 {many}")
        (adopted,) = await one.store.adopt()
        assert (extents.show(adopted.extents), adopted.facts) == (f"0+8 {many}", {"comm": "test"})
        assert not await gets(two, "a/lv-y", "299000+1")
        assert await gets(one, "a/lv-x", "0+8")
        assert await gets(two, "a/lv-y", "299000+1")
        assert not await gets(one, "a/lv-x", many)
        assert not await gets(two, "a/lv-z", "0+1"), "a refused change leaves the lease as it was"

    play(store, scenario)


def test_a_volume_whose_lease_names_no_sectors_may_lie_anywhere_on_its_disk(cluster):
    async def scenario(c):
        old = await c.boot("node-1")
        c.schema = 2
        new = await c.boot("node-2")
        await old.must_take("a/p1/lv-x", "a/p3")
        assert not await gets(new, "a/p1/lv-y", "100+10")
        assert await gets(new, "a/p2/lv-y", "900+10")
        assert not await gets(old, "a/p2")

    play(cluster, scenario)


def test_only_the_heir_gets_a_lease_beside_the_source(store):
    if store.kind == "sqlite":
        pytest.skip("it serves one node, so no source is live")

    async def scenario(c):
        one, two, three = [await c.boot(f"node-{n}") for n in (1, 2, 3)]
        x = ("a/lv-x", "0+8", Mode.EX)
        assert await gets(one, *x)
        assert not await gets(two, *x, TO_TWO), "it was not offered"
        token = await gets(one, *x, TO_TWO)
        assert not await gets(two, *x) and not await gets(three, *x, TO_TWO)
        assert not await gets(two, *x, Handover(TO_TWO.node, TO_TWO.boot_id, "qemu:101"))
        assert await gets(two, *x, TO_TWO)
        assert not await gets(one, *x) and not await gets(two, *x), "neither is alone"
        await one.give(token, "a/lv-x")
        assert not await gets(one, *x, TO_TWO), "there is no way back without a new offer"
        assert await gets(two, *x)

    play(store, scenario)


def test_a_peer_of_schema_1_receives_no_sectors(tmp_path):
    async def scenario(c):
        node = await c.boot("node-1")
        assert await gets(node, "a/p1", "100+10")
        assert "extents" not in (tmp_path / "gfs/state.json").read_text()

    play(Cluster("external", tmp_path), scenario)
