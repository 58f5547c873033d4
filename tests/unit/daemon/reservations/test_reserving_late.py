# SPDX-License-Identifier: GPL-2.0-or-later
"""What the storage does later than anybody waits for it, and what it has from before: no use ends by it."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from lab_reserving import LUN, World, story
from lab_waiting import HANG_S, pass_s, until

from enforcer.daemon.devices.lun_commands import LunCommands
from enforcer.daemon.devices.reserved_luns import FILE
from enforcer.daemon.reservations.lun_ports import ANSWER_S, UNANSWERED
from enforcer.storage.reservations.keys import new_key
from tools.rig.array import WE


@story
async def test_a_path_that_hangs_is_waited_for_once_and_leaves_the_map(world: World) -> None:
    node = world.node("node-1", "map")
    go_on = node.links[0].hang()
    reached, reach = list[bool](), node.links[0].reach
    node.links[0].reach = lambda: reached.append(True) or reach()
    mount = asyncio.ensure_future(node.mount())
    pass_s(0)
    await until(lambda: reached)
    pass_s(ANSWER_S)
    assert await mount == "" and node.table == [node.paths[1].dev] and node.writes() == [True]
    go_on()


@story
async def test_a_late_unregistering_ends_no_reservation_that_is_in_use_again(world: World) -> None:
    node = world.node("node-1", "map")
    assert await node.mount() == ""
    _, go_on = await world.given_up("register", node.umount())
    assert UNANSWERED in await node.mount()
    go_on()
    await node.answered()
    assert await node.mount() == "" and world.array.type and node.writes() == [True, True]


@pytest.mark.parametrize("command", ["register", "reserve", "abort"])
@story
async def test_nothing_goes_on_before_a_command_that_was_given_up_was_carried_out(world: World, command: str) -> None:
    node = world.node("node-1")
    refused, go_on = await world.given_up(command, node.mount())
    again = await node.reservations.join(node.leases.values())
    assert refused and again is not None and UNANSWERED in again.reason
    go_on()
    await node.answered()
    assert await node.mount() == "" and world.array.type and node.writes() == [True]


@story
async def test_an_eviction_goes_on_when_its_caller_has_given_up(world: World) -> None:
    """The answer to the abort is the only proof on NVMe."""
    holder, taker = world.node("node-1", "nvme"), world.node("node-2", "nvme")
    assert await holder.mount() == ""
    holder.pauses()
    go_on = world.array.hang("abort")
    mount = asyncio.ensure_future(taker.mount())
    await until(lambda: not world.array.first)
    mount.cancel()
    await asyncio.wait({mount})
    assert "node-1" in world.holders()
    go_on()
    await until(lambda: not world.holders())
    assert await taker.mount() == ""


def test_a_command_that_never_started_is_waited_for_by_nobody() -> None:
    """All threads hang in other disks, and who asked gives up before one is free."""

    async def story() -> None:
        commands, free, did = LunCommands(), threading.Event(), list[str]()
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        full = asyncio.create_task(asyncio.to_thread(free.wait, HANG_S))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await commands.run("wwn-a", lambda: did.append("late"))
        assert not commands.is_in_flight("wwn-a")
        free.set()
        await full
        await commands.run("wwn-a", lambda: did.append("now"))
        assert did == ["now"] and not commands.is_in_flight("wwn-a")

    asyncio.run(story())


@pytest.mark.parametrize("kept", [False, True])
@story
async def test_what_an_earlier_boot_reserved_is_ended_once_unless_it_is_kept(world: World, kept: bool) -> None:
    array, node = world.array, world.node("node-1")
    array.keys = {"node-1,i,0x5": new_key("node-1", kept=kept), "node-2": new_key("node-2")}
    array.type, array.holder = WE, "node-1,i,0x5"
    assert node.reservations.luns_to_clean_up() == {LUN}
    for lun in ("wwn-a", "of-others"):
        await node.reservations.clean_up(lun, nullcontext(), ())
    assert bool(array.type) is kept and world.registered() == {"node-2"} | ({"node-1"} if kept else set())
    assert node.reservations.luns_to_clean_up() == set()
    node.start()
    assert node.reservations.luns_to_clean_up() == set()
    assert world.node("node-1", boot="b3").reservations.luns_to_clean_up() == {LUN}


@pytest.mark.parametrize("why", ["held", "in use", "no answer", "no store"])
@story
async def test_what_may_still_be_needed_is_not_ended(world: World, why: str) -> None:
    node = world.node("node-1")
    keys = {node.links[0].who: new_key("node-1")}
    world.array.keys = dict(keys)
    node.links[0].down, node.cut_off, node.uses[node.top] = why == "no answer", why == "no store", why == "in use"
    await node.reservations.clean_up("wwn-a", nullcontext(), [LUN] if why == "held" else [])
    assert world.array.keys == keys
    assert node.reservations.luns_to_clean_up() == ({LUN} if why in ("held", "in use") else set())


@story
async def test_what_cannot_be_written_down_is_not_reserved(world: World) -> None:
    """The next daemon of this boot would not know that it has to look after it."""
    node = world.node("node-1")
    assert await node.lease() is None and not node.luns.may_have_registered
    (node.run_dir / FILE).mkdir()  # a full disk, say
    denied = await node.reservations.join(node.leases.values())
    assert denied is not None and "cannot record its reservation" in denied.reason and world.array.keys == {}
