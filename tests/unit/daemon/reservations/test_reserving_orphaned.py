# SPDX-License-Identifier: GPL-2.0-or-later
"""On storage whose reservation outlasts its key, each way of giving it up ends it, or says that it stays."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest
from lab_orphaned_reservations import OutlastingArray, OutlastingWorld
from lab_reserving import LUN, P1, P2, story
from test_reserving_offline_commands import clear, leftovers, taken_over, verb
from test_reserving_trial import failed, trial_of

from enforcer.storage.reservations.keys import new_key
from tools.rig.array import WE, WEAR, WERO

NOTHING = (0, {})
each_kind = pytest.mark.parametrize("kind", [WE, WERO, WEAR])


@pytest.fixture
def world(tmp_path):
    return OutlastingWorld(tmp_path, OutlastingArray())


def left(world):
    return world.array.type, world.array.keys


async def by_a_round(node):
    await node.round()
    return (await verb(node).give_up({}))["reservations_left"]


async def by_drain(node):
    node.luns.keys.add(LUN.lun)
    return (await verb(node).give_up({}))["reservations_left"]


async def by_detach(node):
    node.luns.keys.add(LUN.lun)
    await node.luns.keys.wait_saved(LUN.lun)
    return leftovers(node).remove_keys()


async def by_clear(node):
    return clear(node)[1]


async def by_a_trial(node):
    return failed(await trial_of(node).run()).get("keys")


each_way = pytest.mark.parametrize("way", [by_a_round, by_drain, by_detach, by_clear, by_a_trial])


@pytest.mark.parametrize(("by", "check"), [("disk", "abort"), ("map", "release")])
@story
async def test_the_trial_rejects_the_array_and_leaves_nothing(world, by, check):
    world.array.shifts = False
    found = await trial_of(node := world.node("one", by, named="")).run()
    assert (found.fit, list(failed(found))) == (False, [check])
    assert left(world) == NOTHING and not node.luns.keys.luns


@pytest.mark.parametrize("paths", [2, 3, 4])
@story
async def test_the_trial_notices_that_logins_get_each_others_keys(world, paths):
    found = await trial_of(world.node("one", "map", paths=paths)).run()
    assert list(failed(found)) == ["abort"] and left(world) == NOTHING


@story
async def test_the_trial_is_not_clean_while_its_reservation_stays(world):
    world.array.ignored.add("release")
    assert "it stays reserved" in failed(await trial_of(world.node("one")).run())["clean"]


@pytest.mark.parametrize("resource", [LUN, P1])
@pytest.mark.parametrize(("by", "paths"), [("disk", 1), ("map", 2), ("map", 4)])
@story
async def test_a_lun_moves_and_keeps_nothing(world, by, paths, resource):
    for node in world.node("one", by, paths=paths), world.node("two", by, paths=paths):
        assert not await node.mount(resource) and all(node.writes()) and world.array.type
        await node.umount(resource)
        assert left(world) == NOTHING and not node.luns.keys.luns


@pytest.mark.parametrize("nameless", [False, True])
@story
async def test_a_shared_reservation_stays_until_its_last_node_leaves(world, nameless):
    world.array.shifts, world.array.nameless = False, nameless
    one, two = world.node("one"), world.node("two")
    assert not await one.mount(P1) and not await two.mount(P2)
    await one.umount(P1)
    assert world.array.type == WEAR and two.writes() == [True] and one.writes() == [False]
    await two.umount(P2)
    assert left(world) == NOTHING


@story
async def test_a_shared_reservation_stays_if_a_node_joins_it_before_the_release(world):
    world.array.shifts = False
    one = world.node("one")
    assert not await one.mount(P1)
    change, key = world.array.change, new_key("two")

    def joined(who, action, kind, old, new):
        if new and not world.array.keys:  # one registers again
            world.array.keys["two"] = key
        return change(who, action, kind, old, new)

    with mock.patch.object(world.array, "change", joined):
        await one.umount(P1)
    assert left(world) == (WEAR, {"two": key})


@story
async def test_a_node_that_leaves_does_not_end_what_holds_an_evicted_one_back_although_all_keys_go(world):
    world.array.shifts = False
    one, two, three = (world.node(name) for name in ("one", "two", "three"))
    assert not await one.mount(P1) and not await three.mount(P2)
    three.pauses()
    assert not await two.mount(P2)
    world.array.shifts = True
    await one.umount(P1)
    await one.round()
    assert left(world) == (WEAR, {}) and three.writes() == [False]
    assert await by_detach(one) and three.writes() == [False]


@story
async def test_a_takeover_shuts_the_old_holder_out_until_it_has_left(world):
    one, two = await taken_over(world)
    assert await by_a_round(two) and await by_detach(two)
    assert one.writes() == [False] and two.writes() == [True]
    one.returns()
    await one.umount()
    assert not await by_a_round(two) and left(world) == NOTHING


@each_way
@each_kind
@story
async def test_what_an_older_version_has_left_is_ended(world, way, kind):
    world.array.leave_behind(new_key("one"), kind)
    if way is by_detach:  # without the store, nothing tells whether it holds an evicted node back
        assert "reservation clear" in str(await way(world.node("one")))
        way = by_clear
    assert not await way(world.node("one"))
    assert left(world) == NOTHING


@each_way
@story
async def test_no_method_reports_success_while_the_reservation_stays(world, way):
    world.array.leave_behind(new_key("one"), WE)
    world.array.ignored.add("release")
    said = await way(node := world.node("one"))
    assert said and (way is by_detach or "evicted" not in str(said)) and "does not answer" not in str(said)
    assert way is by_clear or node.luns.keys.luns == {LUN.lun}


@pytest.mark.parametrize("way", [by_a_round, by_drain, by_detach, by_a_trial])
@story
async def test_a_kept_reservation_stays_and_is_named(world, way):
    world.array.leave_behind(new_key("one", kept=True), WE)
    assert await way(world.node("one"))
    assert not world.array.changes()


@each_way
@pytest.mark.parametrize("key", [new_key("two"), 0x1234], ids=["another node", "another program"])
@story
async def test_the_reservation_of_another_stays(world, way, key):
    world.array.leave_behind(key, WE)
    await way(world.node("one"))
    assert not world.array.changes()


@each_kind
@story
async def test_force_ends_that_of_another_node_and_not_that_of_another_program(world, kind):
    node = world.node("two")
    world.array.leave_behind(0x1234, kind)
    assert "another program" in clear(node, force=True)[1] and not world.array.changes()
    world.array.leave_behind(new_key("one"), kind)
    said, error = clear(node)
    assert "one, is not registered, holds the reservation" in said and "--force" in error
    assert clear(node, force=True)[0].endswith("is not reserved\n") and left(world) == NOTHING


@story
async def test_clear_fails_on_a_reservation_that_names_nobody(world):
    world.array.nameless = True
    world.array.leave_behind(0x1234, WEAR)
    assert "sg_persist" in clear(world.node("one"), force=True)[1] and not world.array.changes()


@story
async def test_a_node_takes_over_what_a_dead_one_has_left_and_nothing_of_another_program(world):
    node = world.node("two")
    world.array.leave_behind(new_key("one"), WE)
    assert not await node.mount() and node.writes() == [True]
    await node.umount()
    world.array.leave_behind(0x1234, WE)
    await node.mount()
    assert world.array.held == 0x1234 and not world.array.keys


@story
async def test_a_reservation_that_stays_beside_a_foreign_key_is_named(world):
    node = world.node("one")
    assert not await node.mount()
    world.array.shifts, world.array.keys["stranger"] = False, 0x1234
    await node.umount()
    assert verb(node).status()["reservations_left"][0]["stands"] and world.array.keys == {"stranger": 0x1234}


@pytest.mark.parametrize("way", [by_a_round, by_clear])
@pytest.mark.parametrize("resource", [LUN, P1])
@story
async def test_the_next_boot_ends_what_a_crash_after_any_command_has_left(tmp_path, way, resource):
    for commands in itertools.count():
        world = OutlastingWorld(tmp_path / str(commands), OutlastingArray())
        node = world.node("one")
        assert not await node.mount(resource)
        change, sent = world.array.change, itertools.count()

        def until_the_crash(*command, change=change, sent=sent, node=node, commands=commands):
            node.links[0].down = next(sent) >= commands
            return change(*command)

        with mock.patch.object(world.array, "change", until_the_crash):
            await node.umount(resource)
        await node.luns.keys.wait_saved(LUN.lun)
        rebooted = world.node("one", boot="second", named="")
        rebooted.links[0].who = "a new login"
        if await way(rebooted):  # with two registrations, the keys may shift
            assert not await way(rebooted), commands
        assert left(world) == NOTHING, commands
        if not node.links[0].down:
            break
