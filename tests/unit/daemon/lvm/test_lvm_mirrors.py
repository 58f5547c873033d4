# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume of LVM's old type mirror has the lease of a pool, as RAID has."""

from __future__ import annotations

import pytest
from lab_court import TABLE, refuses
from lab_reserving import story
from lab_volumes import GROUP, Shared, X, Y, resource

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage.dmtable import DmTable, DmTarget


def whole(letter):
    return Pool(PoolKind.LVM, GROUP[:16] + letter * 32).resource


@pytest.fixture
def shared(court, monkeypatch):
    made = Shared(court, monkeypatch)
    made.activate(X, 100, 10)
    return made


async def load_mirror_on_x(shared, name, letter="m"):
    target = DmTarget(0, 10, "mirror", f"core 1 1024 1 {X} 0".encode())
    shared.court.table = DmTable(f"vg-{name}", f"LVM-{GROUP}{letter * 32}", DevNum(253, 9), (target,))
    return (await shared.court.judging(TABLE))[1]


@story
async def test_a_half_is_refused_while_another_node_has_the_whole(shared):
    shared.node.store.hold(whole("m"))
    assert refuses(await load_mirror_on_x(shared, "books"))
    shared.node.store.records.clear()
    assert (await load_mirror_on_x(shared, "books")).token
    assert set(shared.node.store.ours()) == {resource("x"), whole("m")}


@story
async def test_the_mirror_of_pvmove_needs_no_pool(shared):
    assert (await load_mirror_on_x(shared, "pvmove0")).token
    assert set(shared.node.store.ours()) == {resource("x")}


@pytest.mark.parametrize("was_mirror", [False, True])
@story
async def test_a_volume_in_use_that_was_a_mirror_keeps_its_pool_when_it_becomes_linear(shared, was_mirror):
    shared.activate(Y, 200, 10)
    if was_mirror:
        await load_mirror_on_x(shared, "y", "y")
    shared.node.count(Y, uses=1)  # under the leases of its legs
    shared.written["y"] = 200, 20
    assert (await shared.load(Y, 200, 20)).token
    assert (resource("y") in shared.node.leases.members_of_lease(whole("y"))) == was_mirror
    assert (whole("y") in shared.node.store.ours()) == was_mirror
