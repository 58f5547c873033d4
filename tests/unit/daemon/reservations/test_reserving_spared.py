# SPDX-License-Identifier: GPL-2.0-or-later
"""A holder loses neither its LUN nor a write to a failed path, or to an eviction that cannot succeed."""

from __future__ import annotations

import asyncio
import errno

import pytest
from lab_reserving import LUN, P1, TRANSPORTS, story
from lab_waiting import LONG_S, pass_until

from enforcer.daemon.reservations import membership
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Guarantee
from enforcer.stores.refusals import make_refusal
from tools.rig.array import Array

whole_or_part = pytest.mark.parametrize("resource", [LUN, P1], ids=["WERO", "WEAR"])


async def writer(world, resource=LUN):
    node = world.node("node-1", "map", paths=3)
    assert await node.mount(resource) == ""
    return node


def spare(node):
    """The number of a path that does not hold the reservation."""
    return next(n for n, link in enumerate(node.links) if link.who != node.world.array.holder)


def fails():
    raise OSError(errno.EIO, "the connection broke")


def switch(node, *numbers, up):
    for number in numbers:
        node.links[number].down = not up
        (node.disks.mapper.failed.discard if up else node.disks.mapper.failed.add)(node.paths[number].dev)


@whole_or_part
@story
async def test_a_path_that_loses_its_key_while_it_is_down_comes_back_registered(world, resource):
    node = await writer(world, resource)
    switch(node, lost := spare(node), up=False)
    await node.round()
    assert len(node.table) == 2 and node.noticed("alarm") == []
    del world.array.keys[node.links[lost].who]
    switch(node, lost, up=True)
    assert node.writes() == [True, True]
    await node.round()
    await node.round()
    (alarm,) = node.noticed("alarm")
    assert f"{node.paths[lost].name} has lost its key" in alarm and node.writes() == [True] * 3


@whole_or_part
@story
async def test_a_live_path_that_has_lost_its_key_is_registered_only_outside_the_table(world, resource):
    node = await writer(world, resource)
    lost, tables = spare(node), []
    del world.array.keys[node.links[lost].who]
    world.array.first["register"] = lambda: tables.append(node.table)
    await node.round()
    assert len(tables) == 1 and node.paths[lost].dev not in tables[0]
    assert len(node.noticed("alarm")) == 1 and node.writes() == [True] * 3


@whole_or_part
@pytest.mark.parametrize("restarts", [False, True])
@story
async def test_the_last_path_stays_and_the_others_return_without_the_store(world, resource, restarts):
    node = await writer(world, resource)
    for number in range(3):
        switch(node, number, up=False)
        await node.round()
    assert node.table == [node.paths[2].dev]
    node.cut_off = True
    if restarts:
        node.start()
    switch(node, 0, 1, up=True)
    await node.round()
    assert node.writes() == [True, True] and node.noticed("alarm") == []


@story
async def test_a_failed_path_leaves_its_map_while_the_store_hangs(world):
    node = await writer(world)
    node.before_store = asyncio.Event().wait
    watching = asyncio.create_task(node.watch.run(LONG_S))
    switch(node, spare(node), up=False)
    await pass_until(lambda: len(node.table) == 2, 0.05)
    watching.cancel()


@story
async def test_a_failed_path_that_answers_and_has_its_key_is_left_to_multipathd(world):
    node = await writer(world)
    node.disks.mapper.failed.add(node.paths[0].dev)
    world.array.commands.clear()
    await node.round()
    assert len(node.table) == 3 and {command for _, command in world.array.commands} == {"read"}


@story
async def test_no_path_goes_when_the_array_has_forgotten_all_keys(world):
    node = await writer(world)
    switch(node, 0, up=False)
    world.array.forget()
    await node.round()
    assert len(node.table) == 3 and node.writes() == [True, True]
    assert ["has lost this node's reservation" in alarm for alarm in node.noticed("alarm")] == [True]


@pytest.mark.parametrize("by", TRANSPORTS)
@story
async def test_a_storage_without_abort_gets_no_promise(world, by):
    world.array.unknown.add("abort")
    node = world.node("node-1", by)
    assert await node.mount() == ""
    assert world.holders() == {"node-1": "none"} and "PREEMPT AND ABORT" in node.noticed("unreserved")[0]


@pytest.mark.parametrize("by", TRANSPORTS)
@pytest.mark.parametrize("store", [True, False], ids=["with the store", "without"])
@story
async def test_a_barred_holder_is_stopped_only_when_the_storage_refuses_it(world, by, store, monkeypatch):
    monkeypatch.setattr(membership, "WAIT_S", 0)
    one, two = world.node("node-1", by), world.node("node-2", by)
    (one.run_dir / "proc").mkdir()
    assert await one.mount() == ""
    world.array.first["abort"] = lambda: world.array.first.update(abort=fails)  # the first is only a probe
    one.pauses()
    assert "not evicted" in await two.mount() and world.roles()["node-1"] == "barred"
    one.returns()
    await one.round()
    one.cut_off = not store
    await one.round()
    assert (one.evictions, one.noticed("alarm")) == ([], []) and all(one.writes())

    one.pauses()
    await two.mount()
    await one.round()
    assert one.evictions == [LUN.lun] and not any(one.writes())


@story
async def test_a_holder_keeps_all_its_luns_if_one_cannot_be_taken(world):
    one, two = world.node("node-1"), world.node("node-2")
    assert await one.mount() == ""
    world.hold(one.me, ResourceId("z-unseen"), Guarantee.RESERVATION)
    one.pauses()
    assert await two.reservations.check_luns([LUN]) is None
    denied = make_refusal(tuple(map(world.witness().with_liveness, world.records.values())))
    assert "does not name it" in (await two.reservations.evict(denied, [LUN], LONG_S)).reason
    assert world.roles() == {"node-1": "writer"}


@pytest.mark.parametrize("by", TRANSPORTS)
@story
async def test_a_taker_that_cannot_abort_lifts_its_bar(world, by):
    one, two = world.node("node-1", by), world.node("node-2", by)
    assert await one.mount() == ""
    world.array.unknown.add("abort")
    one.pauses()
    assert "PREEMPT AND ABORT" in await two.mount()
    assert world.roles()["node-1"] == "writer" and all(one.writes())


@story
async def test_a_path_that_loses_its_key_before_its_map_knows_that_it_is_down_is_taken_out(world):
    node = await writer(world)
    link = node.links[spare(node)]
    link.down = True
    del world.array.keys[link.who]
    await node.round()
    link.down = False
    assert node.writes() == [True, True]
    await node.round()
    assert len(node.noticed("alarm")) == 1 and node.writes() == [True] * 3


@story
async def test_a_path_that_leads_to_no_lun_does_not_hide_the_others(world):
    node = await writer(world)
    first = node.paths.index(node.reservations.member(LUN.lun).ports.paths()[0])
    node.links[first].array = Array(unknown={"read", "ask"})
    node.disks.mapper.failed.add(node.paths[first].dev)
    await node.round()
    assert node.writes() == [True, True]
