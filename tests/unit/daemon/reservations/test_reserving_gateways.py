# SPDX-License-Identifier: GPL-2.0-or-later
"""A standby compares the keys that it sees with the roster, on each transport and with the times of each store."""

from __future__ import annotations

import asyncio

import pytest
from lab_reserving import LUN, P1, P2, TRANSPORTS, story
from lab_waiting import pass_s, until

from enforcer.daemon.reservations.comparison import KeyComparison
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.resource import Mode
from enforcer.model.reservations.roster import boot_of
from tools.rig.array import Array

everywhere = pytest.mark.parametrize("by", TRANSPORTS)
SANLOCK, DEAD_AFTER_S = Deadlines(80, 20), 140  # with its default io_timeout
NOTICED_S = 120
SEPARATE = "keeps separate reservations for this node and node-1"


class Standby:
    """A node behind a gateway of its own."""

    def __init__(self, world, by):
        self.node, self.gateway = world.node("node-2", by), Array()
        for link in self.node.links:
            link.array = self.gateway
        self.start()

    def start(self):
        node, world = self.node, self.node.world

        async def leases():
            return tuple(map(world.witness().with_liveness, world.records.values()))

        node.start()
        node.store.leases, node.store.gone_after_s = leases, DEAD_AFTER_S
        self.comparison = KeyComparison(node.reservations, node.devices, node.store, node.luns, SANLOCK, node.notice)

    async def watches(self, seconds):
        """Let rounds pass, and tell whether the other node's key counts as missed."""
        for _ in range(int(seconds // SANLOCK.renew_s) + 1):
            self.comparison.on_rosters(None if self.node.cut_off else await self.node.reservations.rosters.read_all())
            await until(lambda: len(asyncio.all_tasks()) == 1)
            pass_s(SANLOCK.renew_s)
        return bool(self.node.luns.missed.pairs)


async def holder_and_standby(world, by="disk", resource=LUN, mode=Mode.EX):
    one = world.node("node-1", by)
    assert await one.mount(resource, mode) == ""
    return one, Standby(world, by)


@everywhere
@story
async def test_the_holder_is_not_evicted_until_it_is_fenced(world, by):
    one, two = await holder_and_standby(world, by)
    assert await two.watches(NOTICED_S) and len(two.node.noticed("alarm")) == 1
    two.start()
    one.pauses()
    assert SEPARATE in await two.node.mount()
    assert two.gateway.changes() == [] and world.roles() == {"node-1": "writer"}
    world.fenced.add(boot_of(one.me))
    assert await two.node.mount() == ""


@everywhere
@story
async def test_a_holder_that_a_restored_store_does_not_list_keeps_its_lease_too(world, by):
    one, two = await holder_and_standby(world, by, P1)
    assert await two.watches(NOTICED_S)
    world.members.clear()
    one.pauses()
    assert SEPARATE in await two.node.mount(P1)


@story
async def test_another_part_of_the_lun_can_be_used_meanwhile(world):
    one, two = await holder_and_standby(world, resource=P1)
    assert await two.watches(NOTICED_S)
    assert await two.node.mount(P2) == "" and all(two.node.writes()) and all(one.writes())


@story
async def test_the_lease_of_a_node_that_never_began_to_write_is_still_freed(world):
    one, two = await holder_and_standby(world)
    assert await two.watches(NOTICED_S)
    await one.umount()
    assert await one.lease() is None
    world.members[LUN.lun] = (one.reservations.member(LUN.lun).new_entry(),)
    one.pauses()
    assert await two.node.mount() == ""


@everywhere
@story
async def test_a_read_that_fails_is_no_miss_and_is_repeated(world, by):
    _, two = await holder_and_standby(world, by)
    for link in two.node.links:
        link.down = True
    assert not await two.watches(2 * NOTICED_S)
    for link in two.node.links:
        link.down = False
    assert not await two.watches(SANLOCK.ttl_s)
    assert await two.watches(NOTICED_S)


@story
async def test_a_cluster_filesystem_is_suspected_only_when_sanlock_would_call_its_node_dead(world):
    _, two = await holder_and_standby(world, mode=Mode.CW)
    assert not await two.watches(DEAD_AFTER_S)
    assert await two.watches(NOTICED_S)


@pytest.mark.parametrize("away", ["store", "holder"])
@story
async def test_the_time_restarts_after_an_absence(world, away):
    one, two = await holder_and_standby(world)
    assert not await two.watches(SANLOCK.ttl_s)
    two.node.cut_off = away == "store"
    if away == "holder":
        one.pauses()
    await two.watches(0)
    two.node.cut_off = False
    one.returns()
    assert not await two.watches(SANLOCK.ttl_s)
    assert await two.watches(NOTICED_S)


@pytest.mark.parametrize("text", ["", "{", "7", '[["wwn-a"]]'])
@story
async def test_damaged_notes_are_recreated(world, text):
    _, two = await holder_and_standby(world)
    (two.node.state_dir / "missed-keys.json").write_text(text)
    (two.node.run_dir / "seen-keys.json").write_text(text)
    two.start()
    assert await two.watches(NOTICED_S)
    two.start()
    assert two.node.luns.missed.pairs == {(LUN.lun, "node-1")}
