# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume of LVM's old type mirror has the lease of a pool, as RAID has."""

from __future__ import annotations

import pytest
from lab_court import TABLE, refuses
from lab_reserving import story
from lab_volumes import GROUP, Shared, X, resource

from enforcer.model.pools import Pool, PoolKind
from enforcer.model.resource import DevNum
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
