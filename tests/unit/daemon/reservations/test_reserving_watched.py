# SPDX-License-Identifier: GPL-2.0-or-later
"""What happens to a reservation under a use: an eviction, an array that forgets, paths that come and go."""

from __future__ import annotations

import asyncio

import pytest
from lab_reserving import LUN, MAP, P1, P2, TRANSPORTS, Machine, World, story

from enforcer.daemon.reservations.joining import DEPOSED
from enforcer.linux.files import fs_shutdown
from enforcer.model.reservations.roster import RosterRole

everywhere = pytest.mark.parametrize("by", TRANSPORTS)


@pytest.fixture
def shut_down(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The devices whose filesystems were shut down."""
    done: list[str] = []
    monkeypatch.setattr(fs_shutdown, "reachable_mounts", lambda devices, _root: [(dev, "/srv") for dev in devices])
    monkeypatch.setattr(fs_shutdown, "shut_down", lambda dev, _path: done.append(dev))
    return done


async def holding(world: World, by: str = "map") -> Machine:
    node = world.node("node-1", by)
    assert await node.mount() == ""
    return node


async def evict(world: World, node: Machine) -> Machine:
    node.pauses()
    taker = world.node("node-2", node.by)
    assert await taker.mount() == ""
    node.returns()
    return taker


@everywhere
@story
async def test_a_sound_holder_only_reads(world: World, by: str) -> None:
    node = await holding(world, by)
    before = world.array.changes()
    await node.round()
    assert world.array.changes() == before and not node.notices and not node.watch.alarms()


@pytest.mark.parametrize("silent", ["nobody", "store", "storage"])
@everywhere
@story
async def test_an_evicted_node_shuts_its_filesystems_down_once(
    world: World, shut_down: list[str], by: str, silent: str
) -> None:
    node = await holding(world, by)
    await evict(world, node)
    node.cut_off = silent == "store"
    for link in node.links:
        link.down = silent == "storage"
    for _ in range(2):
        await node.round()
    assert shut_down == [str(node.top)] and node.noticed("alarm") == node.watch.alarms()
    assert "this node was evicted" in node.watch.alarms()[0]
    assert node.evictions == [LUN.lun], "its waivers end"
    node.cut_off = False
    await node.umount()
    await node.round()
    assert not node.watch.alarms()


@everywhere
@story
async def test_a_vanished_reservation_lowers_the_lease_and_is_not_made_again(
    world: World, shut_down: list[str], by: str
) -> None:
    node = await holding(world, by)
    world.array.forget()
    for _ in range(2):
        await node.round()
    assert world.holders() == {"node-1": "none"} and not world.array.keys and not shut_down
    (alarm,) = node.noticed("alarm")
    assert "has lost this node's reservation" in alarm
    node.pauses()
    assert "stranded" in await world.node("node-2", by).mount()


@story
async def test_a_holder_that_can_ask_nobody_does_nothing(world: World, shut_down: list[str]) -> None:
    node = await holding(world, "disk")
    node.cut_off = node.links[0].down = True
    await node.round()
    assert not shut_down and not node.notices


@story
async def test_a_reservation_that_held_an_evicted_node_back_is_made_again(world: World) -> None:
    node = await holding(world)
    taker = await evict(world, node)
    await taker.umount()
    world.array.forget()
    await taker.round()
    assert not any(node.writes()) and "held node-1 back" in taker.noticed("alarm")[0]


@everywhere
@story
async def test_the_next_daemon_goes_on_under_the_same_key(world: World, by: str) -> None:
    node = await holding(world, by)
    keys = dict(world.array.keys)
    node.start()
    await node.round()
    assert node.reservations.is_writer(LUN.lun) and world.array.keys == keys and not node.notices


@story
async def test_a_member_that_a_restored_store_has_lost_is_not_preempted_and_enters_again(world: World) -> None:
    one, two = world.node("node-1", "map"), world.node("node-2", "map")
    assert await one.mount(P1) == ""
    world.members.clear()
    assert await two.mount(P2) == "" and all(one.writes())
    await one.round()
    assert world.roles() == {"node-1": RosterRole.WRITER, "node-2": RosterRole.WRITER}


# -- the paths of a map ----------------------------------------------------------------------------------------------


async def without_a_path(world: World) -> Machine:
    node = world.node("node-1", "map")
    node.links[1].down = True
    assert await node.mount() == ""
    return node


@pytest.mark.parametrize("restarted", [False, True])
@story
async def test_a_dead_path_leaves_the_map_and_comes_back_registered(world: World, restarted: bool) -> None:
    node = await without_a_path(world)
    if restarted:
        node.start()
    await node.round()
    assert node.table == [node.paths[0].dev]
    node.links[1].down = False
    await node.round()
    assert node.writes() == [True, True] and not node.reservations.paths.withheld


@story
async def test_a_withheld_path_comes_back_after_the_last_use_too(world: World) -> None:
    node = await without_a_path(world)
    await node.umount()
    node.links[1].down = False
    await node.round()
    assert len(node.table) == 2 and not world.array.keys


@story
async def test_a_dead_path_that_stays_in_the_map_refuses_the_use(world: World) -> None:
    node = world.node("node-1", "map")
    node.links[1].down = node.multipathd.deaf = True
    assert "still in its map" in await node.mount()


@story
async def test_a_new_path_is_registered_before_its_table_is_permitted(world: World) -> None:
    node = await holding(world)
    node.plug()
    assert await node.load(node.paths) == "" and node.writes() == [True] * 3


@story
async def test_a_new_path_that_does_not_answer_is_refused(world: World) -> None:
    node = await holding(world)
    node.plug()
    node.links[2].down = True
    assert "cannot be registered" in await node.load(node.paths) and len(node.table) == 2


@story
async def test_an_evicted_node_gets_no_new_path(world: World) -> None:
    node = await holding(world)
    await evict(world, node)
    node.plug()
    assert DEPOSED in await node.load(node.paths) and world.registered() == {"node-2"}


@pytest.mark.parametrize("shared", [False, True])
@story
async def test_a_path_that_was_registered_just_after_an_eviction_stays_out(world: World, shared: bool) -> None:
    node, taker, resource = world.node("node-1", "map"), world.node("node-2", "map"), P1 if shared else LUN
    assert await node.mount(resource) == ""
    loop, said = asyncio.get_running_loop(), list[str]()

    def taken_over() -> None:
        """The command has left the node, which stands still."""
        node.pauses()
        said.append(asyncio.run_coroutine_threadsafe(taker.mount(resource), loop).result())

    node.plug()
    world.array.first["register"] = taken_over
    assert await node.load(node.paths) and said == [""]
    await node.answered()
    assert len(node.table) == 2 and not any(node.writes()) and world.registered() == {"node-2"}


@story
async def test_a_path_in_use_without_the_map_is_not_registered(world: World) -> None:
    node = await holding(world)
    node.uses[node.plug().dev] = 1
    assert "in use without a map" in await node.load(node.paths) and len(world.array.keys) == 2


@story
async def test_the_map_of_a_node_that_does_not_write_takes_any_path(world: World) -> None:
    node = await holding(world)
    await node.umount()
    node.plug()
    assert await node.reservations.admit_paths(MAP, node.paths) == "" and not world.array.keys
