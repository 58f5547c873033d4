# SPDX-License-Identifier: GPL-2.0-or-later
"""A doubt never ends a reservation that holds a node back, and never costs another program its key."""

from __future__ import annotations

import errno
from types import SimpleNamespace

import pytest
from lab_reserving import LUN, MAP, P1, P2, story
from lab_waiting import pass_until

from enforcer.daemon.requests.stages.reservation_tools import ReservationToolStage
from enforcer.daemon.reservations.map_paths import LOADED_S
from enforcer.model.disks.disk_facts import PublishedFacts, read
from enforcer.model.lease import Guarantee
from enforcer.storage.reservations.keys import new_key


async def takeover(world, resource=LUN, **of_taker):
    old = world.node("node-1", "map")
    assert await old.mount(resource) == ""
    old.pauses()
    taker = world.node("node-2", "map", **of_taker)
    assert await taker.mount(resource) == ""
    return old, taker


@story
async def test_the_path_that_holds_the_reservation_keeps_its_key_if_it_fails_while_it_returns(world):
    old, taker = await takeover(world)
    holding = [link.who for link in taker.links].index(world.array.holder)
    assert await taker.load([taker.paths[1 - holding]]) == ""

    def fail():
        raise OSError(errno.EIO, "Input/output error")

    world.array.first["register"] = lambda: world.array.first.update(read=fail)
    await taker.load(taker.paths)
    assert not any(old.writes()) and all(taker.writes())


@pytest.mark.parametrize("restarted", [False, True])
@story
async def test_the_last_registered_path_of_a_shared_lun_keeps_its_key_while_the_store_is_away(world, restarted):
    old, taker = await takeover(world, P1, paths=1)
    await taker.load([])
    if restarted:
        taker.start()
        await taker.round()
    taker.cut_off = True
    assert bool(await taker.load(taker.paths)) == restarted, "only a path that it has admitted before needs no store"
    assert not any(old.writes())


@story
async def test_an_evicted_node_stays_in_the_roster_while_a_map_of_unknown_lun_is_in_use(world):
    old, taker = await takeover(world)
    old.returns()
    old.leases.clear()
    old.start()
    old.devices.catalogue.on_lun = old.devices.catalogue.non_volumes_on = lambda _: list(old.paths)
    old.devices.uses.lost_devices = lambda: [MAP]
    await old.round()
    await old.round()
    await taker.umount()
    assert not any(old.writes())


@story
async def test_a_node_that_cannot_reserve_is_refused_while_an_evicted_one_may_write(world):
    _, taker = await takeover(world)
    await taker.umount()
    world.array.forget()
    third = world.node("node-3", "map")
    third.multipathd.key = TimeoutError()
    assert "node-1 was evicted from it, and may still write" in await third.mount()
    assert world.holders() == {}


@story
async def test_a_lease_beside_an_unreserved_writer_is_not_granted_as_reserved(world):
    world.hold(world.node("node-1", "map").me, P1, Guarantee.NONE)
    node = world.node("node-2", "map")
    assert await node.reservations.check_luns([P2]) is None
    assert not node.reservations.can_promise([P2]), "the store would not offer the cut or the watchdog"


@pytest.mark.parametrize("reserves", [False, True])
@story
async def test_a_map_is_reserved_only_if_the_other_nodes_that_see_it_reserve_too(world, reserves):
    node = world.node("node-1", "map")
    published = read(PublishedFacts(frozenset({LUN.lun}), reserves=reserves).entries())
    node.neighbours.append(SimpleNamespace(node="node-2", active=True, published=published))
    assert await node.mount() == ""
    assert bool(world.array.type) == reserves


@story
async def test_an_old_key_of_ours_does_not_cost_fence_scsi_its_own(world):
    node = world.node("node-1")
    theirs = {node.links[0].who: 0xABC0001, "node-2": 0xABC0002}
    world.array.keys = theirs | {"node-1,i,0x9": new_key("node-1")}
    world.array.type, world.array.holder = 5, node.links[0].who
    await node.round()
    assert theirs.items() <= world.array.keys.items() and world.array.type == 5


@story
async def test_a_map_of_fence_scsi_gets_its_paths_back_without_the_store(world):
    node = world.node("node-1", "map")
    world.array.keys = {link.who: 0xABC for link in node.links}
    world.array.type, world.array.holder = 5, node.links[0].who
    await node.round()
    assert await node.mount() == "" and await node.load(node.paths[:1]) == ""
    node.start()
    node.cut_off = True
    assert await node.load(node.paths) == ""


@story
async def test_a_dead_path_keeps_no_live_one_out_and_leaves_the_map_again(world):
    node = world.node("node-1", "map")
    node.links[1].down = True
    assert await node.mount() == ""
    node.plug()
    assert await node.load(node.paths) == ""
    await pass_until(lambda: node.paths[1].dev not in node.table, LOADED_S)
    assert node.writes() == [True, True]


@pytest.mark.parametrize("resource", [LUN, P1])
@story
async def test_a_reservation_tool_knows_that_a_free_lun_holds_an_evicted_node_back(world, resource):
    _, taker = await takeover(world, resource)
    await taker.umount(resource)

    async def nothing(*_):
        return ()

    store = SimpleNamespace(rosters=taker.store.rosters, leases=nothing, fences=nothing)
    tools = ReservationToolStage((), SimpleNamespace(store=store), taker.luns, taker.disks)
    assert await tools._our_key(taker.paths[0]) in world.array.keys.values()
    why, _ = await tools._other_writer(taker.paths[0], kept=False)
    assert why == "node-1 could still write to it"
