# SPDX-License-Identifier: GPL-2.0-or-later
"""Reservations on a storage array with two controllers, whose ports are not always active."""

from __future__ import annotations

import asyncio
import ctypes

import pytest
from lab_reserving import LUN, P1, TRANSPORTS, story
from lab_waiting import at_rest, pass_s, until

from enforcer.daemon.reservations.map_paths import LOADED_S
from enforcer.model import request_clock
from tools.rig.array import ACTIVE, STANDBY, TRANSITIONING, UNAVAILABLE

DEADLINE_S = 300
everywhere = pytest.mark.parametrize("by", TRANSPORTS)


def show(node, *states):
    """Give its paths these states, and let its map fail those that are not active."""
    states = states * len(node.links) if len(states) == 1 else states
    node.world.array.ports |= {link.who: state for link, state in zip(node.links, states, strict=True)}
    node.disks.mapper.failed = {path.dev for path, state in zip(node.paths, states, strict=True) if state != ACTIVE}


async def mount(node, resource=LUN):
    pass_s(0)
    with request_clock.running(DEADLINE_S):
        return await node.mount(resource)


async def after_transition(node, work, *states):
    task = asyncio.ensure_future(work)
    await until(lambda: TRANSITIONING in node.world.array.ports.values())
    for _ in range(5):
        await at_rest()
        pass_s(1)
    await at_rest()
    assert not task.done()
    show(node, *states)
    pass_s(1)
    return await task


async def settle(node):
    pass_s(LOADED_S)
    await until(lambda: not node.reservations.paths._tasks)
    await node.round()


@everywhere
@story
async def test_a_mount_waits_for_the_end_of_a_transition_and_is_reserved(world, by):
    one = world.node("node-1", by)
    show(one, TRANSITIONING)
    assert await after_transition(one, mount(one), ACTIVE) == ""
    assert world.holders() == {"node-1": "reservation"} and all(one.writes())


@pytest.mark.parametrize("state", [TRANSITIONING, UNAVAILABLE])
@everywhere
@story
async def test_not_now_until_the_deadline_refuses_the_mount_and_costs_the_next_one_no_reservation(world, by, state):
    one = world.node("node-1", by)
    show(one, state)
    with request_clock.running(0.5):
        said = await one.mount()
    assert "cannot be reserved now" in said and not one.noticed("unreserved")
    show(one, ACTIVE)
    assert await mount(one) == "" and world.holders() == {"node-1": "reservation"}


@story
async def test_without_a_map_a_path_in_transition_gets_its_key_too(world):
    one = world.node("node-1", "disk", paths=2)
    show(one, TRANSITIONING, ACTIVE)
    task = asyncio.ensure_future(mount(one))
    await until(lambda: world.array.keys)
    show(one, ACTIVE)
    assert await task == "" and one.writes() == [True]


@everywhere
@story
async def test_a_preemption_that_meets_a_transition_is_executed_once_and_is_proof(world, by):
    one, two = world.node("node-1", by), world.node("node-2", by)
    assert await one.mount() == ""
    one.pauses()
    world.array.first["abort"] = lambda: show(two, TRANSITIONING)  # the first abort is a probe
    assert await after_transition(two, mount(two), ACTIVE) == ""
    assert all(two.writes()) and not any(one.writes()) and "reset" not in world.array.changes()


@pytest.mark.parametrize("command", ["register", "abort"])
@story
async def test_a_takeover_follows_the_lun_to_a_path_that_had_no_key(world, command):
    one, two = world.node("node-1", "map"), world.node("node-2", "map")
    assert await one.mount() == ""
    one.pauses()
    show(two, ACTIVE, UNAVAILABLE)
    world.array.first[command] = lambda: show(two, UNAVAILABLE, ACTIVE)  # the first abort is a probe
    assert await mount(two) == ""
    assert two.writes()[-1] and not any(one.writes()) and "reset" not in world.array.changes()


@pytest.mark.parametrize("passive", [STANDBY, UNAVAILABLE, TRANSITIONING])
@story
async def test_a_registered_path_stays_in_the_map_while_its_port_is_passive(world, passive):
    one = world.node("node-1", "map")
    assert await one.mount() == ""
    show(one, ACTIVE, passive)
    await one.round()
    show(one, passive, ACTIVE)
    assert one.writes() == [False, True]


@pytest.mark.parametrize("resource", [LUN, P1])
@pytest.mark.parametrize("new", [False, True])
@story
async def test_an_unavailable_path_keeps_no_good_one_out_of_the_map(world, resource, new):
    one = world.node("node-1", "map", paths=2 if new else 3)
    show(one, ACTIVE, *[UNAVAILABLE] * (len(one.paths) - 1))
    assert await mount(one, resource) == ""
    assert one.table == [one.paths[0].dev]
    if new:
        one.plug()
    show(one, UNAVAILABLE, ACTIVE, UNAVAILABLE)
    assert await one.load(one.paths) == ""
    await settle(one)
    assert any(one.writes()) and one.paths[2].dev not in one.table
    show(one, UNAVAILABLE, UNAVAILABLE, ACTIVE)
    await one.round()
    assert any(one.writes())


@pytest.mark.parametrize("resource", [LUN, P1])
@pytest.mark.parametrize("state", [UNAVAILABLE, TRANSITIONING, "down", "all down"])
@story
async def test_a_path_whose_registration_has_landed_after_an_eviction_stays_out(world, resource, state):
    one, two = world.node("node-1", "map"), world.node("node-2", "map")
    show(one, ACTIVE, UNAVAILABLE)
    assert await one.mount(resource) == ""
    key = world.array.keys[one.links[0].who]
    one.pauses()
    assert await two.mount(resource) == ""
    world.array.keys[one.links[1].who] = key
    show(one, ACTIVE, ACTIVE if "down" in state else state)
    one.links[0].down, one.links[1].down = state == "all down", "down" in state
    assert "cannot be registered" in await one.load(one.paths)
    one.links[0].down = one.links[1].down = False
    show(one, ACTIVE)
    assert not any(one.writes())


@story
async def test_a_good_path_is_offered_again_after_another_has_had_their_table_refused(world):
    one = world.node("node-1", "map", paths=3)
    show(one, ACTIVE, UNAVAILABLE, UNAVAILABLE)
    assert await one.mount() == ""
    show(one, UNAVAILABLE, ACTIVE, TRANSITIONING)
    assert "in transition" in await one.load(one.paths)
    show(one, UNAVAILABLE, ACTIVE, UNAVAILABLE)
    await one.round()
    assert any(one.writes())


@story
async def test_storage_that_is_busy_after_each_reset_gets_only_one(world):
    one, two = world.node("node-1"), world.node("node-2", eviction="reset")
    assert await one.mount() == ""
    one.pauses()
    world.array.first["reset"] = lambda: answer_once(two.links[0], 0x5E, status=0x08)
    assert await mount(two) == "" and world.array.changes().count("reset") == 1


def answer_once(link, opcode, *, status=0, host=0):
    plain = link.ioctl

    def ioctl(request, header):
        if request != 0x2285 or ctypes.string_at(header.cmdp, 1)[0] != opcode:
            return plain(request, header)
        link.ioctl, header.status, header.host_status = plain, status, host
        return 0

    link.ioctl = ioctl


@pytest.mark.parametrize("opcode", [0x5E, 0x5F])
@pytest.mark.parametrize("answer", [{"status": 0x08}, {"status": 0x28}, {"host": 0x0E}, {"host": 0x07}])
@story
async def test_one_passing_answer_costs_neither_the_mount_nor_its_reservation(world, opcode, answer):
    one = world.node("node-1")
    answer_once(one.links[0], opcode, **answer)
    assert await mount(one) == "" and world.holders() == {"node-1": "reservation"}


@story
async def test_a_new_path_that_is_busy_once_gets_its_key(world):
    one = world.node("node-1", "map")
    assert await one.mount() == ""
    one.plug()
    answer_once(one.links[2], 0x5E, status=0x28)
    assert await one.load(one.paths) == "" and one.writes() == [True] * 3


@story
async def test_a_release_that_meets_a_busy_answer_ends_the_reservation(world):
    one = world.node("node-1", "map")
    assert await one.mount() == ""
    for link in one.links:
        answer_once(link, 0x5F, status=0x08)
    await one.umount()
    assert not world.array.type and not world.array.keys


@story
async def test_a_reset_by_a_port_that_has_become_unavailable_is_no_proof(world):
    one, two = world.node("node-1", "map"), world.node("node-2", "map", eviction="reset")
    assert await one.mount() == "" and one.links[0].write("old", lies=True)
    one.pauses()
    show(two, ACTIVE, UNAVAILABLE)
    world.array.first["reset"] = lambda: show(two, UNAVAILABLE, ACTIVE)
    assert await mount(two) == "" and not world.array.inside


@story
async def test_a_path_whose_registration_has_met_a_transition_is_offered_again(world):
    one = world.node("node-1", "map")
    assert await one.mount() == ""
    one.plug()
    world.array.first["register"] = lambda: show(one, TRANSITIONING)
    assert "in transition" in await one.load(one.paths)
    show(one, ACTIVE)
    await one.round()
    assert one.writes() == [True] * 3
