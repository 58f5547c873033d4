# SPDX-License-Identifier: GPL-2.0-or-later
"""Reservations while the daemon's first look at all processes still runs."""

from __future__ import annotations

import pytest
from lab_node import Node
from lab_reserving import World, story


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


def looks_slowly(machine, opened):
    """Start the daemon. The kernel counts openers of the ``opened`` devices."""
    node = Node(machine.run_dir / "root")
    for device in machine.all_devices():
        node.add(device)
    node.build()
    node.devices.uses.older.start(lambda dev: dev in opened)
    node.devices.uses.first_scan_pending = True
    machine.start()
    machine.devices.uses.first_scan_pending = True
    machine.devices.uses = node.devices.uses
    machine.devices.uses.has_uncounted_use = node.devices.uses.has_uncounted_use


@pytest.mark.parametrize("by", ["disk", "map"])
@pytest.mark.parametrize("takes_over", [False, True])
@story
async def test_a_free_lun_is_reserved_although_multipath_has_its_paths_open(world, by, takes_over):
    one = world.node("node-1", by)
    if takes_over:
        two = world.node("node-2", by)
        await two.mount()
        two.pauses()
    looks_slowly(one, one.table if by == "map" else ())
    assert await one.mount() == ""
    assert world.holders() == {"node-1": "reservation"} and world.registered() == {"node-1"}


@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_a_lun_that_was_open_before_is_used_without_a_reservation(world, by):
    one = world.node("node-1", by)
    looks_slowly(one, [*one.table, one.top])
    assert await one.mount() == ""
    assert world.holders() == {"node-1": "none"} and not world.registered()


@story
async def test_an_evicted_node_does_not_register_before_the_scan_has_cleared_its_paths(world):
    one = world.node("node-1", "map")
    two = world.node("node-2", "map")
    await one.mount()
    one.pauses()
    await two.mount()
    await two.umount()
    one.returns()
    one.uses.clear()
    one.leases.clear()
    looks_slowly(one, one.table)
    await one.round()
    assert "was evicted" in await one.mount()
    assert one.writes() == [False, False]
