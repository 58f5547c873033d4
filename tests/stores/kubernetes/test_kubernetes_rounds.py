# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's round reads only what concerns it, and still learns who shares its LUNs."""

from __future__ import annotations

import random

from lab_asking import play
from lab_cluster import until
from lab_kubernetes import refused, sweep

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.stores.conflict_board import DoubleUse


async def shared(node):
    """The LUNs of a node that its round knows another node to see."""
    records = await (await sweep(node)).nodes()
    mine = {lun for record in records if record.holder == node.holder for lun in record.luns}
    return mine & {lun for record in records if record.holder != node.holder for lun in record.luns}


def test_a_round_between_sweeps_asks_nothing_and_knows_its_own_grants(kubernetes):
    async def scenario(c):
        node = await c.boot("node-1")
        await node.store.publish(frozenset({"a"}), "p")
        await node.store.take_nearby_snapshot()
        held = await node.must_take("a")
        wire = c.wire(node)
        assert [each.lease for each in await (await node.store.take_nearby_snapshot()).leases()] == list(held.leases)
        assert wire.requests == []
        await node.give(held.token, "a")
        assert await (await node.store.take_nearby_snapshot()).leases() == ()

    play(kubernetes, scenario)


def test_each_node_learns_which_of_its_luns_are_shared_while_they_come_and_go(kubernetes):
    chance = random.Random(36)

    async def scenario(c):
        nodes = [await c.boot(f"node-{n}") for n in range(4)]
        sees = [frozenset()] * len(nodes)

        async def all_know():
            return all([await shared(nodes[n]) == sees[n] & set().union(*sees[:n], *sees[n + 1 :]) for n in range(4)])

        for _ in range(8):
            for n in chance.sample(range(4), 2):
                sees[n] = frozenset(chance.sample("abcde", chance.randint(0, 3)))
                await nodes[n].store.publish(sees[n], "p")
            await until(all_know)

    play(kubernetes, scenario)


def test_a_lease_that_has_refused_this_node_is_watched_until_it_is_gone(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await two.store.publish(frozenset({"a"}), "p")
        held, _ = await one.must_take("a"), await one.must_take("elsewhere")
        refused(await two.take("a"))
        assert [each.lease for each in await (await sweep(two)).leases()] == list(held.leases)
        await one.give(held.token, "a")
        assert await (await sweep(two)).leases() == ()

    play(kubernetes, scenario)


def test_a_reader_reads_no_session_of_its_fellow_readers(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await one.must_take("a", mode=Mode.PR)
        wire = c.wire(two)
        await two.must_take("a", mode=Mode.PR)
        await sweep(two)
        assert not [path for _, path in wire.requests if path.endswith("/node-1")]

    play(kubernetes, scenario)


def test_the_holder_learns_of_a_use_without_a_lease(kubernetes):
    async def scenario(c):
        nodes = [await c.boot(f"node-{n}") for n in range(3)]
        for node in (*nodes, *nodes):
            await node.store.publish(frozenset({"a"}), "p")
        use = DoubleUse("node-2", "boot-of-node-2", ResourceId("a"), "sda is mounted", ("node-0",))

        async def hears(*uses):
            return (await sweep(nodes[0])).posted_conflicts() == uses

        await nodes[2].store.conflict_board().publish_conflicts([use])
        await until(lambda: hears(use))
        await nodes[2].store.conflict_board().publish_conflicts([])
        await until(hears)

    play(kubernetes, scenario)
