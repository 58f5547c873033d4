# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that has a pool's label and is in no rule keeps the pool from starting, unless that label is older."""

from __future__ import annotations

import struct
from dataclasses import replace

import pytest
from lab_court import mount, refuses
from lab_node import DISK, SAN, SECOND, A, B
from lab_pool_labels import ZFS_LIST_AT, zfs_label
from lab_pool_site import ADD_NEW_DISK, BOOKS, TANK, THIRD, C, Site
from lab_reserving import story

from enforcer.kernel.abi import AskFlag, Op
from enforcer.storage.filesystems.companions import Companions
from enforcer.storage.pools.zfs import ZfsCommand, ZfsConfig
from tools.rig.disks import Does
from tools.rig.labels import BTRFS_AT, MD_AT, btrfs_label, md_label

RETIRED = DISK
RING_AT = 128 << 10
AGES = [(10, True), (48, True), (49, False), (50, False), (90, False)]  # beside a member at 50: does it start?


@pytest.fixture
def s(court, monkeypatch):
    return Site(court, monkeypatch)


async def retire(s):
    s.court.rules(replace(SAN, match=replace(SAN.match, device=(B.lun, C.lun))))
    await s.node.devices.classifier.set_seen_by({A.lun: frozenset({"node-2"})})


def label_md(s, dev, events, created=0):
    s.node.disks.write(dev, MD_AT, md_label(bytes.fromhex(BOOKS.id), events=events, created=created))


def label_zfs(s, dev, txg, order="<"):
    """Only an uberblock has this txg. The label is from the pool's creation."""
    s.node.disks.write(dev, ZFS_LIST_AT, zfs_label(int(TANK.id)))
    s.node.disks.write(dev, RING_AT + 7 * 4096, struct.pack(f"{order}3Q", 0x00BAB10C, 5000, txg))


async def md_gets(s, dev):
    return not refuses(await s.asks(dev, op=Op.POOL, cmd=ADD_NEW_DISK, flags=AskFlag.REFUSED_BEFORE))


@pytest.mark.parametrize(("events", "starts"), AGES)
@story
async def test_an_array_starts_beside_a_retired_disk_only_if_that_is_older(s, events, starts):
    await retire(s)
    label_md(s, RETIRED, events)
    label_md(s, SECOND, 50)
    assert "no rule matches" in (await s.asks(RETIRED)).reason
    assert await md_gets(s, SECOND) is starts
    assert A not in s.store.ours()


@story
async def test_the_counts_of_an_array_that_was_created_again_prove_nothing(s):
    await retire(s)
    label_md(s, RETIRED, 10, created=2)
    label_md(s, SECOND, 50, created=1)
    await s.asks(RETIRED)
    assert not await md_gets(s, SECOND)


@story
async def test_a_retired_disk_that_stops_answering_proves_nothing(s):
    await retire(s)
    for dev, events in ((RETIRED, 10), (SECOND, 50), (THIRD, 50)):
        label_md(s, dev, events)
    await s.asks(RETIRED)
    assert await md_gets(s, SECOND)
    s.node.disks.fail(Does.READ, RETIRED)
    assert not await md_gets(s, THIRD)


@story
async def test_a_member_that_is_older_still_is_refused_and_does_not_block_the_good_one(s):
    await retire(s)
    for dev, events in ((RETIRED, 30), (SECOND, 10), (THIRD, 50)):
        label_md(s, dev, events)
    await s.asks(RETIRED)
    assert [await md_gets(s, dev) for dev in (SECOND, THIRD)] == [False, True]


@story
async def test_an_older_member_that_another_node_has_held_still_blocks(s):
    label_md(s, DISK, 10)
    label_md(s, SECOND, 50)
    s.store.hold(A)
    assert refuses(await s.asks(DISK))
    s.store.records.clear()
    assert not await md_gets(s, SECOND)


@pytest.mark.parametrize("listed", [(), (b"/dev/a",)], ids=["replaced", "still listed"])
@pytest.mark.parametrize(("txg", "starts"), AGES)
@story
async def test_a_zfs_pool_is_imported_beside_a_retired_disk_only_if_that_is_older(s, listed, txg, starts):
    await retire(s)
    label_zfs(s, RETIRED, txg, ">")
    label_zfs(s, SECOND, 50)
    if not listed:
        assert refuses(await s.asks(RETIRED, "zpool"))
    assert refuses(await s.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, (*listed, b"/dev/b")))) is not starts
    assert A not in s.store.ours()


@pytest.mark.parametrize("has_left", [False, True])
@story
async def test_a_btrfs_leases_a_disk_without_a_rule_only_if_that_has_left_it(s, has_left):
    await retire(s)
    s.node.disks.write(SECOND, BTRFS_AT, btrfs_label(bytes(16), 1))
    s.court.beside = Companions((RETIRED,), retired=frozenset([RETIRED] * has_left))
    assert refuses((await s.court.judging(mount(SECOND, fstype=b"btrfs")))[1]) is not has_left
    assert set(s.store.ours()) == ({A, B} if has_left else set())
