# SPDX-License-Identifier: GPL-2.0-or-later
"""A node joins a LUN before it writes. After its successor's first write, the storage takes none of its own.

tools/model explores every order of the rules; here they run with real commands against a made-up array.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab_reserving import LUN, P1, P2, P3, TRANSPORTS, Machine, World, story

from enforcer.daemon.devices.lun_commands import LunCommands
from enforcer.daemon.reservations import membership
from enforcer.daemon.reservations.joining import DEPOSED, IN_USE, JoinOutcome
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Guarantee
from enforcer.model.reservations.roster import boot_of
from enforcer.util.errors import StoreUnavailable
from tools.rig.array import WE, WEAR, WERO

everywhere = pytest.mark.parametrize("by", TRANSPORTS)


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "WAIT_S", 0)


async def paused_holder(world: World, by: str) -> tuple[Machine, Machine]:
    """The holder, and who will want its LUN."""
    holder = world.node("node-1", by)
    assert await holder.mount() == ""
    holder.pauses()
    return holder, world.node("node-2", by)


@pytest.mark.parametrize(
    ("by", "paths", "kind"), [("disk", 1, WE), ("map", 1, WERO), ("map", 3, WERO), ("nvme", 2, WE)]
)
@story
async def test_the_holder_writes_by_all_its_paths_and_nobody_else_until_it_leaves(
    world: World, by: str, paths: int, kind: int
) -> None:
    node, outsider = world.node("node-1", by, paths=paths), world.node("node-2", by)
    assert await node.mount() == ""
    assert (world.array.type, world.array.persists, world.roles()) == (kind, True, {"node-1": "writer"})
    assert all(link.write("mine") for link in node.links) and not any(outsider.writes())
    await node.umount()
    assert (world.array.type, world.array.keys, world.roles()) == (0, {}, {})


@everywhere
@story
async def test_a_holder_with_a_session_is_not_touched(world: World, by: str) -> None:
    assert await world.node("node-1", by).mount() == ""
    before = world.array.changes()
    assert "in use on node-1" in await world.node("node-2", by).mount()
    assert world.array.changes() == before


@everywhere
@story
async def test_a_paused_holder_is_evicted_and_its_writes_land_before_the_successor_begins(
    world: World, by: str
) -> None:
    holder, taker = await paused_holder(world, by)
    assert holder.links[-1].write("old", lies=True)
    assert await taker.mount() == ""
    assert world.array.written == ["old"] and "reset" not in world.array.changes()
    assert all(taker.writes()) and not any(holder.writes())
    assert world.holders() == {"node-2": "reservation"}
    assert world.roles() == {"node-1": "evicted", "node-2": "writer"}
    assert taker.noticed("evict") == ["node-1 is evicted from wwn-a"]


class Interruption:
    """Runs ``meanwhile`` before one of a node's commands or calls to the store."""

    def __init__(self, patch: pytest.MonkeyPatch, node: Machine, at: int, meanwhile: Callable[[], Awaitable[None]]):
        self.left, self.meanwhile, run = at, meanwhile, LunCommands.run

        async def interrupted(commands: LunCommands, *arguments: Any) -> Any:
            await self.step()
            return await run(commands, *arguments)

        patch.setattr(LunCommands, "run", interrupted)
        node.before_store = self.step

    async def step(self) -> None:
        self.left -= 1
        if self.left == -1:
            await self.meanwhile()


@pytest.mark.parametrize("with_predecessor", [False, True])
@everywhere
@story
async def test_a_node_that_was_paused_at_any_step_never_writes_beside_its_successor(
    tmp_path: Path, by: str, with_predecessor: bool
) -> None:
    async def play(world: World, at: int, patch: pytest.MonkeyPatch) -> bool:
        oldest = (await paused_holder(world, by))[0] if with_predecessor else None
        late, taker, said = world.node("node-2", by), world.node("node-3", by), list[str]()

        async def take_over() -> None:
            if late.leases:
                late.pauses()
            said.append(await taker.mount())

        Interruption(patch, late, at, take_over)
        refused = await late.mount()
        if said == [""]:
            assert refused and all(taker.writes()), at
        else:  # on NVMe, nobody has the proof of an abort whose sender stands still
            assert not said or (by == "nvme" and "fence confirm node-1" in said[0]), (at, said)
        assert oldest is None or not any(oldest.writes()), at
        return bool(said)

    for at in itertools.count():
        with pytest.MonkeyPatch.context() as patch:
            if not await play(World(tmp_path / str(at)), at, patch):
                break
    assert at > 8


@everywhere
@story
async def test_the_reservation_stays_until_the_evicted_node_has_ended_its_use(world: World, by: str) -> None:
    holder, taker = await paused_holder(world, by)
    for successor in (taker, last := world.node("node-3", by)):
        assert await successor.mount() == "" and all(successor.writes())
        await successor.umount()
        await successor.round()
        assert world.roles() == {"node-1": "evicted", successor.name: "idle"} and not any(holder.writes())
    holder.returns()
    await holder.umount()
    await last.round()
    assert (world.array.type, world.array.keys, world.roles()) == (0, {}, {})


@story
async def test_the_reservation_ends_when_the_evicted_node_is_fenced(world: World) -> None:
    holder, taker = await paused_holder(world, "map")
    assert await taker.mount() == ""
    await taker.umount()
    world.fenced.add(boot_of(holder.me))
    await taker.round()
    assert (world.array.type, world.array.keys) == (0, {})


@everywhere
@story
async def test_an_old_use_does_not_get_the_lun_back(world: World, by: str) -> None:
    holder, taker = await paused_holder(world, by)
    assert await taker.mount() == ""
    await taker.umount()
    holder.returns()
    assert DEPOSED in await holder.mount() and not any(holder.writes())
    assert (await holder.lease()).remedy.endswith("enforcer uses wwn-a")
    await holder.umount()
    assert await holder.mount() == "" and all(holder.writes())


@everywhere
@story
async def test_no_path_is_registered_while_something_could_write_by_it(world: World, by: str) -> None:
    node = world.node("node-1", by)
    assert await node.lease() is None
    node.uses[node.top] = 1
    denied = await node.reservations.join(node.leases.values())
    assert denied is not None and IN_USE in denied.reason and not world.array.changes()
    node.uses[node.top] = 0
    assert await node.reservations.join(node.leases.values()) is None


@everywhere
@story
async def test_a_use_that_begins_while_the_lun_is_tried_refuses_no_other(world: World, by: str, monkeypatch) -> None:
    node = world.node("node-1", by)
    against = node.reservations.fitness.reason_unfit

    async def used_meanwhile(*arguments, **options):
        trouble = await against(*arguments, **options)
        node.uses[node.top] = 1
        return trouble

    monkeypatch.setattr(node.reservations.fitness, "reason_unfit", used_meanwhile)
    assert await node.mount() == "" and world.holders() == {"node-1": "none"}
    assert IN_USE in node.noticed("unreserved")[0] and not world.array.keys


@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_after_an_abort_without_an_answer_a_reset_ends_the_old_writes(world: World, by: str) -> None:
    holder, taker = await paused_holder(world, by)
    assert holder.links[0].write("old", lies=True)
    world.array.loses.add("abort")
    world.array.first["abort"] = lambda: world.array.loses.discard("abort") or after_the_trial(world)
    assert "not evicted" in await taker.mount()
    assert world.registered() == {"node-2"} and "node-1" in world.holders(), "a missing key is no proof"
    assert await taker.mount() == ""
    assert world.array.written == ["old"] and "reset" in world.array.changes()


def after_the_trial(world: World) -> None:
    """The first abort of a daemon only tries whether the array knows the command."""
    world.array.first["abort"] = lambda: world.array.loses.add("abort")


@story
async def test_on_nvme_an_abort_without_an_answer_needs_a_fencing(world: World) -> None:
    holder, taker = await paused_holder(world, "nvme")
    world.array.first["abort"] = lambda: after_the_trial(world)
    assert "not evicted" in await taker.mount()
    assert "enforcer fence confirm node-1 --boot-id boot-of-node-1" in await taker.mount()
    world.fenced.add(boot_of(holder.me))
    assert await taker.mount() == ""


@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_a_holder_whose_reservation_had_vanished_is_held_back_all_the_same(world: World, by: str) -> None:
    holder, taker = await paused_holder(world, by)
    world.array.forget()
    assert holder.links[0].write("old", lies=True)
    assert await taker.mount() == "" and world.array.written == ["old"]
    await taker.umount()
    assert not any(holder.writes())


@story
async def test_an_older_key_on_a_dead_path_goes_with_the_eviction(world: World) -> None:
    holder = world.node("node-1", "map")
    assert await holder.mount() == ""
    world.array.keys["node-1,i,0x9"] = world.array.keys["node-1,i,0x0"] ^ 1
    holder.pauses()
    assert await world.node("node-2", "map").mount() == ""
    assert world.registered() == {"node-2"}


@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_a_node_leaves_no_key_of_a_login_that_is_over(world: World, by: str) -> None:
    node = world.node("node-1", by)
    assert await node.mount() == ""
    node.links[0].who = "node-1,i,0x7"
    await node.umount()
    assert (world.array.type, world.array.keys) == (0, {})


@story
async def test_a_holder_that_is_back_before_it_was_barred_keeps_its_lun(world: World) -> None:
    holder, taker = await paused_holder(world, "map")

    async def back() -> None:
        holder.returns()

    taker.before_store = back
    assert "node-1 is back" in await taker.mount() and all(holder.writes())


@story
async def test_a_node_that_does_not_reserve_the_lun_evicts_nobody(world: World) -> None:
    holder, _ = await paused_holder(world, "map")
    assert "does not name it on this node" in await world.node("node-3", "map", named="other").mount()
    assert all(holder.writes())


@everywhere
@story
async def test_a_holder_that_never_joined_loses_its_lease_and_cannot_join_later(world: World, by: str) -> None:
    late, taker = world.node("node-1", by), world.node("node-2", by)
    assert await late.lease(P1) is None
    late.pauses()
    assert await taker.mount(P1) == ""
    denied = await late.reservations.join(late.leases.values())
    assert denied is not None and "taken over meanwhile" in denied.reason and not any(late.writes())


# -- a LUN whose parts several nodes use -----------------------------------------------------------------------------


@everywhere
@story
async def test_one_member_is_evicted_with_all_its_parts_and_the_others_write_on(world: World, by: str) -> None:
    one, two, three = (world.node(f"node-{n}", by) for n in (1, 2, 3))
    assert [await one.mount(P1), await two.mount(P2), await one.mount(P3)] == ["", "", ""]
    assert world.array.type == WEAR and all(one.writes() + two.writes()) and not any(three.writes())
    one.pauses()
    assert await three.mount(P1) == ""
    assert set(world.records) == {(P2, "node-2"), (P1, "node-3")}
    assert all(two.writes() + three.writes()) and not any(one.writes())


@everywhere
@story
async def test_a_member_stays_until_its_last_part_goes_and_the_reservation_outlasts_the_first(
    world: World, by: str
) -> None:
    one, two = world.node("node-1", by), world.node("node-2", by)
    assert [await one.mount(P1), await two.mount(P2), await one.mount(P3)] == ["", "", ""]
    await one.umount(P1)
    assert all(one.writes())
    await one.umount(P3)
    assert all(two.writes()) and not any(one.writes())


@story
async def test_a_lun_is_not_reserved_under_a_node_that_uses_a_part_without_a_reservation(world: World, caplog) -> None:
    plain, node = world.node("node-1", "map", named="other"), world.node("node-2", "map")
    assert [await plain.mount(P1), await node.mount(P2)] == ["", ""]
    assert all(plain.writes() + node.writes()) and world.holders() == {"node-1": "none", "node-2": "none"}
    assert "node-1 uses it without a reservation" in node.noticed("unreserved")[0]
    assert await node.mount(P3) == ""
    (warning,) = node.noticed("unreserved")
    await node.umount(P2)
    await node.umount(P3)
    assert await node.mount(P2) == "" and node.noticed("unreserved") == [warning, warning]
    assert caplog.messages.count(warning) == 1, "each use has its audit record, but the journal is not flooded"


@story
async def test_each_use_beside_an_unreserved_writer_is_recorded_with_any_message(world: World, monkeypatch) -> None:
    monkeypatch.setattr("enforcer.daemon.reservations.joining.unreserved_writer", lambda *_: "another node writes")
    node = world.node("node-2", "map")
    for _ in range(2):
        assert await node.mount(P2) == ""
        await node.umount(P2)
    assert len(node.noticed("unreserved")) == 2


@story
async def test_a_node_with_a_cluster_filesystem_is_evicted_only_by_force(world: World) -> None:
    one, two = world.node("node-1", "map"), world.node("node-2", "map")
    assert [await one.mount(mode=Mode.CW), await two.mount(mode=Mode.CW)] == ["", ""]
    one.pauses()
    step = await two.reservations.evict_now(LUN.lun, [boot_of(one.me)], shared=True)
    assert "its cluster must fence it" in step.reason and all(one.writes())
    step = await two.reservations.evict_now(LUN.lun, [boot_of(one.me)], shared=True, force=True)
    assert step.end is JoinOutcome.DONE and all(two.writes()) and not any(one.writes())


# -- giving up -------------------------------------------------------------------------------------------------------


@story
async def test_nothing_stays_behind_of_a_lease_whose_record_promises_it_no_more(world: World) -> None:
    """Also if another daemon with other settings gives it back."""
    node = world.node("node-1")
    assert await node.mount() == ""
    node.leases[LUN] = replace(node.leases[LUN], guarantee=Guarantee.NONE)
    node.start(named="")
    await node.umount()
    assert not world.array.keys


@story
async def test_a_lun_that_the_settings_do_not_name_gets_no_command(world: World) -> None:
    node = world.node("node-1", named="other")
    assert await node.mount() == ""
    await node.round()
    await node.umount()
    assert not world.array.commands and not world.members


@story
async def test_a_storage_that_does_not_answer_keeps_no_lease_and_no_other_node_out(world: World) -> None:
    node = world.node("node-1")
    assert await node.mount() == ""
    node.links[0].down = True
    await node.umount()
    assert world.roles() == {"node-1": "idle"}
    assert await (other := world.node("node-2")).mount() == "" and all(other.writes())
    assert world.registered() == {"node-2"}


@story
async def test_a_store_that_does_not_answer_keeps_lease_and_reservation(world: World) -> None:
    node = world.node("node-1")
    assert await node.mount() == ""
    node.cut_off = True
    with pytest.raises(StoreUnavailable):
        await node.umount()
    assert world.registered() == {"node-1"}


@story
async def test_two_takers_at_once_make_one_writer(world: World) -> None:
    holder, _ = await paused_holder(world, "map")
    takers = [world.node(f"node-{n}", "map") for n in (2, 3)]
    said = await asyncio.gather(*(each.mount() for each in takers))
    assert said.count("") == 1, said
    assert all(takers[said.index("")].writes()) and not any(holder.writes())
