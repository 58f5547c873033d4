# SPDX-License-Identifier: GPL-2.0-or-later
"""The product's readers find on the rig what was put there."""

from __future__ import annotations

import pytest

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage.commands import inquiry
from enforcer.storage.pools import btrfs, md
from enforcer.storage.usage.write_counts import WriteCounts, WrittenDevices
from tools.rig.disks import Disks
from tools.rig.machine import Machine
from tools.rig.many_luns import name

SDA = DevNum(8, 0)
SDB = DevNum(8, 16)
UUID = bytes(range(16))


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    made.lun("sda", SDA, name(0))
    made.lun("sdb", SDB, name(1))
    return made


def test_a_disk_that_is_added_again_is_a_new_path_to_the_same_lun(machine):
    disks = Disks(machine.root)
    disks.answers_inquiry = True
    machine.part("sda", 1, "8:1")
    (old,) = inquiry.paths_of(machine.root, SDA)
    assert machine.remove("sda") == [SDA, DevNum(8, 1)]
    machine.lun("sda", SDA, name(0))
    (new,) = inquiry.paths_of(machine.root, SDA)
    assert not old.exists() and name(0) in inquiry.query_names(disks, new)


def test_a_mirror_of_md_loses_a_disk_and_stops(machine):
    machine.md(0, UUID, "sda", "sdb")
    machine.remove("sda")
    assert md.members(machine.root) == {SDB: Pool(PoolKind.MD, UUID.hex())}
    machine.remove("md0")
    assert not md.members(machine.root) and not any((machine.dirs["sdb"] / "holders").iterdir())


def test_a_btrfs_loses_a_disk_and_is_unmounted(machine):
    machine.btrfs(UUID, "sda", "sdb")
    machine.remove("sda")
    assert btrfs.members(machine.root) == {Pool(PoolKind.BTRFS, UUID.hex()): {"sda": None, "sdb": SDB}}
    machine.btrfs(UUID)
    assert not btrfs.members(machine.root)


def test_writes_show_in_both_counts(machine):
    written = WrittenDevices(machine.root)
    machine.show_writes({})
    written.since_last_call()
    machine.show_writes({"sdb": 8})
    assert written.since_last_call() == {SDB} and WriteCounts(machine.root).changed_sectors(SDB) == 8
