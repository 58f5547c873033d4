# SPDX-License-Identifier: GPL-2.0-or-later
"""Version 0.2.0 reserved bare disks without a roster. Its holders and its public names go on working."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_reserving import LUN, Machine, World, story

from enforcer.model.lease import Guarantee
from enforcer.storage import reservations
from enforcer.storage.reservations import Move, is_kept, key_for, key_of, move
from enforcer.storage.vetoes.reservation import Reservation


def holder_of_0_2(world: World, *, kept: bool = False) -> Machine:
    node = world.node("node-1")
    lease = node.leases[LUN] = world.hold(node.me, LUN, Guarantee.RESERVATION)
    node.luns.over(LUN.lun)
    with reservations.opened(node.disks, node.top) as port:
        port.register(key_of(lease, kept=kept))
        assert port.reserve(key_of(lease, kept=kept))
    node.uses[node.top] = 1
    return node


@pytest.mark.parametrize("kept", [False, True])
@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_a_paused_holder_of_0_2_is_evicted_and_held_back(world: World, by: str, kept: bool) -> None:
    holder, taker = holder_of_0_2(world, kept=kept), world.node("node-2", by)
    assert holder.links[0].write("old", lies=True)
    holder.pauses()
    assert await taker.mount() == "" and world.array.written == ["old"] and all(taker.writes())
    await taker.umount()
    await taker.round()
    assert not any(holder.writes())
    world.fenced.add(("node-1", holder.me.boot_id))
    await taker.round()
    assert bool(world.array.type) is kept, "nobody knows whom 0.2.0 has preempted"


@story
async def test_a_holder_of_0_2_whose_reservation_has_vanished_is_held_back_too(world: World) -> None:
    holder, taker = holder_of_0_2(world), world.node("node-2")
    world.array.forget()
    assert holder.links[0].write("old", lies=True)
    holder.pauses()
    assert await taker.mount() == "" and world.array.written == ["old"]
    await taker.umount()
    assert not any(holder.writes())


@pytest.mark.parametrize("kept", [False, True])
@story
async def test_an_upgrade_under_a_use_adopts_the_key(world: World, kept: bool) -> None:
    node = holder_of_0_2(world, kept=kept)
    before = world.array.changes()
    node.start()
    await node.round()
    (member,) = world.members[LUN.lun]
    assert (member.role, member.key) == ("writer", key_of(node.leases[LUN], kept=kept))
    assert world.array.changes() == before and world.holders() == {"node-1": "reservation"} and not node.notices
    await node.umount()
    assert bool(world.array.type) is kept


def test_the_port_of_0_2_reserves_preempts_and_leaves(world: World) -> None:
    holder, taker = holder_of_0_2(world), world.node("node-2")
    old, lease = key_of(holder.leases[LUN]), world.hold(taker.me, LUN, Guarantee.RESERVATION)
    with reservations.opened(taker.disks, taker.top) as port:
        assert port.holder() == Reservation(old, reservations.WRITE_EXCLUSIVE)
        port.register(key := key_for(lease, old))
        assert is_kept(key) and port.registered() == (old, key) and not port.reserve(key)
        assert port.preempt(key, old) and not port.preempt(key, old) and not any(holder.writes())
        port.unregister(key)
        assert port.holder() is None and port.registered() == ()


def test_the_moves_of_0_2_are_as_released(world: World) -> None:
    lease = world.hold(world.node("node-1").me, LUN, Guarantee.RESERVATION)
    theirs = key_of(world.hold(world.node("node-2").me, LUN, Guarantee.RESERVATION))
    mine, earlier = key_for(lease, None), key_of(replace(lease, token=0))
    assert mine == key_of(lease) == key_for(lease, earlier)
    found = [move(lease, mine, there, ours=True, in_use=False) for there in (mine, None, earlier, theirs)]
    assert found == [Move.NOTHING, Move.RESERVE, Move.PREEMPT, Move.LOOK]
    assert move(lease, key_for(lease, theirs), theirs, ours=True, in_use=False) is Move.PREEMPT
    assert "taken over meanwhile" in str(move(lease, mine, None, ours=False, in_use=False))
    assert "must end first" in str(move(lease, mine, theirs, ours=True, in_use=True))
