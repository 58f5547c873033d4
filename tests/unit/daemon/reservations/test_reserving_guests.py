# SPDX-License-Identifier: GPL-2.0-or-later
"""Guests of one hypervisor reach a LUN by the same paths. Neither evicts the other, or takes its key."""

from __future__ import annotations

import pytest
from lab_reserving import LUN, P1, P2, TRANSPORTS, story

from enforcer.model.reservations.roster import boot_of
from enforcer.storage.reservations.keys import new_key

everywhere = pytest.mark.parametrize("by", TRANSPORTS)
SHARED = "cannot tell this node from node-1: both have one path"


def guest(world, name, by, host="host"):
    node = world.node(name, by)
    for number, link in enumerate(node.links):
        link.who = host if by == "nvme" else f"{host},i,0x{number}"
    if by == "nvme":  # an emulated controller has an identifier of its own
        node.reservations.fitness._initiators = lambda _: _named(name)
    return node


async def _named(name):
    return (name,)


async def holder_and_taker(world, by, resource=LUN):
    one = guest(world, "node-1", by)
    assert await one.mount(resource) == ""
    return one, guest(world, "node-2", by), dict(world.array.keys)


@everywhere
@story
async def test_the_holder_is_not_evicted_until_it_is_fenced(world, by):
    one, two, keys = await holder_and_taker(world, by)
    one.pauses()
    said = await two.mount()
    assert SHARED in said and "enforcer fence confirm node-1" in said
    assert (world.array.keys, world.roles()) == (keys, {"node-1": "writer"})
    world.fenced.add(boot_of(one.me))
    assert await two.mount() == ""
    assert world.holders() == {"node-2": "reservation"} and all(two.writes())


@story
async def test_one_common_path_is_enough(world):
    one, two, keys = await holder_and_taker(world, "map")
    two.links[0].who = "own,i,0x0"
    one.pauses()
    assert SHARED in await two.mount() and world.array.keys == keys


@story
async def test_a_holder_that_the_roster_lacks_is_found_by_its_key(world):
    one, two, keys = await holder_and_taker(world, "disk")
    world.members.clear()
    one.pauses()
    assert SHARED in await two.mount() and world.array.keys == keys


@everywhere
@story
async def test_another_partition_is_refused_and_the_holder_writes_on(world, by):
    one, two, keys = await holder_and_taker(world, by, P1)
    assert SHARED in await two.mount(P2)
    await two.umount(P2)
    await one.round()
    assert world.array.keys == keys and one.noticed("alarm") == []


@story
async def test_the_question_is_asked_again_after_a_guest_has_moved(world):
    one, two, _ = await holder_and_taker(world, "disk")
    one.pauses()
    assert SHARED in await two.mount()
    two.links[0].who = "other-host,i,0x0"
    assert await two.mount() == ""
    assert one.writes() == [False]


@pytest.mark.parametrize("by", ["disk", "nvme"])
@story
async def test_a_key_that_comes_after_the_question_is_not_replaced(world, by):
    node, theirs = guest(world, "node-2", by), new_key("node-1")

    async def comes():
        world.array.keys[node.links[0].who] = theirs

    node.before_store = comes  # between its read of the storage and its registration
    assert "the key of another node" in await node.mount()
    assert list(world.array.keys.values()) == [theirs]


@story
async def test_a_guest_that_removes_its_key_from_another_host_leaves_its_neighbour_alone(world):
    two = guest(world, "node-2", "disk", "other-host")
    assert await two.mount(P2) == ""
    one = guest(world, "node-1", "disk")
    assert await one.mount(P1) == ""
    two.links[0].who = one.links[0].who
    await two.umount(P2)
    await one.round()
    assert one.noticed("alarm") == [] and one.writes() == [True]


@story
async def test_an_idle_neighbour_does_not_block_and_its_victim_stays_out(world):
    dead, one, two = world.node("node-3"), guest(world, "node-1", "disk"), guest(world, "node-2", "disk")
    assert await dead.mount() == ""
    dead.pauses()
    assert await one.mount() == ""
    await one.umount()
    assert await two.mount() == ""
    await one.round()
    assert (two.writes(), dead.writes()) == ([True], [False])
