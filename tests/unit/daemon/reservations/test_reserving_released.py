# SPDX-License-Identifier: GPL-2.0-or-later
"""Version 0.2.0 reserved bare disks without a roster. Its holders are evicted, and its keys adopted."""

from __future__ import annotations

import pytest
from lab_reserving import LUN, Machine, World, story

from enforcer.model.lease import Guarantee, Lease
from enforcer.model.reservations.reservation import ReservationType
from enforcer.storage.reservations import commands
from enforcer.storage.reservations.keys import key_of_node


def key_of(lease: Lease, *, kept: bool) -> int:
    """Make the key that 0.2.0 registered for a lease."""
    return key_of_node(lease.holder.node) | kept << 47 | lease.token


def holder_of_0_2(world: World, *, kept: bool = False) -> Machine:
    node = world.node("node-1")
    lease = node.leases[LUN] = world.hold(node.me, LUN, Guarantee.RESERVATION)
    node.luns.record_in_this_boot(LUN.lun)
    with commands.open_port(node.disks, node.top) as port:
        port.register(key_of(lease, kept=kept), persist=False)
        assert port.reserve(key_of(lease, kept=kept), ReservationType.WE)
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
