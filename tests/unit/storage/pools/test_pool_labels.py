# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of labels and lists find what md and ZFS have written, and survive whatever else is on a disk."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_pool_labels import SPARE, ZFS_LIST_AT, native, xdr, zfs_label

from enforcer.model.disks.pools import Pool, PoolKind, is_pool, pools_in
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease_names import name_of, resource_of
from enforcer.storage.identity.system import CachedSystemSearch
from enforcer.storage.pools import md, nvlist
from enforcer.storage.pools.labels import PoolLabel, parse_label
from enforcer.storage.pools.zfs import ZfsConfig, read_command
from enforcer.util.errors import UsageError
from tools.rig.disks import LabDisks
from tools.rig.labels import md_label
from tools.rig.machine import Machine, naa, page83

SIZE = (4 << 20) + 1536
UUID = bytes(range(16))
TANK = Pool(PoolKind.ZFS, "7", "tank")
names = st.binary(min_size=1, max_size=12).filter(lambda name: 0 not in name)
flat = st.integers(0, 2**64 - 1) | st.binary(max_size=12).filter(lambda text: 0 not in text)
lists = st.recursive(
    st.dictionaries(names, flat, max_size=4),
    lambda inner: st.dictionaries(names, flat | inner | st.lists(inner, max_size=3), max_size=4),
    max_leaves=12,
)


def label_of(kind, pieces, size=SIZE):
    image = bytearray(size)
    for at, data in pieces.items():
        image[at : at + len(data)] = data
    return parse_label(lambda at, length: bytes(image[at : at + length]), size, kind)


def _damaged(data, changes):
    broken = bytearray(data)
    for at, byte in changes:
        broken[at % len(broken)] = byte
    return bytes(broken)


damage = st.lists(st.tuples(st.integers(0, 4000), st.integers(0, 255)), max_size=4)


@given(pairs=lists)
def test_a_native_list_is_read_as_it_was_written(pairs):
    assert nvlist.parse_native(native(pairs)) == pairs


@given(pairs=lists, changes=damage, length=st.integers(0, 2000))
def test_a_damaged_native_list_is_read_or_refused(pairs, changes, length):
    with contextlib.suppress(ValueError):
        assert isinstance(nvlist.parse_native(_damaged(native(pairs), changes)[:length]), dict)


@given(pairs=st.dictionaries(names, flat, max_size=6), length=st.integers(0, 400))
def test_a_label_that_is_cut_short_gives_its_first_pairs(pairs, length):
    assert nvlist.label_pairs(xdr(pairs)) == pairs
    found = nvlist.label_pairs(xdr(pairs)[:length])
    assert list(found.items()) == list(pairs.items())[: len(found)]


@given(changes=damage, size=st.integers(0, 1 << 17), kind=st.sampled_from([PoolKind.MD, PoolKind.ZFS]))
def test_any_label_names_only_pools_that_have_a_lease_and_a_printable_name(changes, size, kind):
    pieces = {4096: _damaged(md_label(UUID), changes), ZFS_LIST_AT: _damaged(zfs_label(7), changes)}
    for pool in label_of(kind, pieces, size).pools:
        assert is_pool(pool.resource.lun) and str(pool).isprintable()
        assert pools_in({str(pool.resource): pool.name}) == [pool]


@pytest.mark.parametrize("at", [0, 4096, (4 << 20) - 8192])
def test_a_superblock_of_md_counts_only_at_the_place_that_it_names(at):
    (array,) = label_of(PoolKind.MD, {at: md_label(UUID, at=at)}).pools
    assert (array.id, str(array)) == (UUID.hex(), "md array books")
    assert label_of(PoolKind.MD, {at: md_label(UUID, at=at + 1024)}) == PoolLabel()


@pytest.mark.parametrize("copy", [0, 1, 14, 15])
def test_each_copy_of_a_zfs_label_is_enough(copy):
    assert label_of(PoolKind.ZFS, {copy * (256 << 10) + ZFS_LIST_AT: zfs_label(7)}).pools == {TANK}


def test_a_bad_sector_hides_no_label_that_lies_elsewhere():
    def read(at, _length):
        if at == (256 << 10) + ZFS_LIST_AT:
            return zfs_label(7)
        raise OSError("bad sector")

    assert parse_label(read, SIZE, PoolKind.ZFS).pools == {TANK}
    with pytest.raises(OSError, match="bad sector"):
        parse_label(read, SIZE, PoolKind.MD)


def test_a_detached_disk_and_a_spare_name_no_pool():
    assert label_of(PoolKind.ZFS, {ZFS_LIST_AT: zfs_label(7, txg=0)}) == PoolLabel()
    assert label_of(PoolKind.ZFS, {ZFS_LIST_AT: SPARE}) == PoolLabel(auxiliary=True)


def test_each_driver_reads_only_its_own_label():
    assert (
        label_of(PoolKind.MD, {ZFS_LIST_AT: zfs_label(7)})
        == label_of(PoolKind.ZFS, {4096: md_label(UUID)})
        == PoolLabel()
    )


def test_nobody_can_take_the_lease_of_a_pool_by_name():
    with pytest.raises(UsageError, match="array or a pool"):
        resource_of(TANK.resource.lun.removeprefix("name:"))
    assert name_of(TANK.resource) is None
    assert name_of(resource_of("pool:zfs-tank")) == "pool:zfs-tank"


def test_the_disks_of_a_command_are_read_from_its_caller():
    def vdev(path, kind=b"disk"):
        return {b"type": kind, b"path": path}

    mirror = {b"type": b"mirror", b"children": [vdev(b"/dev/a"), vdev(b"/dev/b"), vdev(b"/image", b"file")]}
    tree = {b"children": [mirror, vdev(b"/dev/log")], b"spares": [vdev(b"/dev/s")], b"l2cache": [vdev(b"/dev/c")]}
    config = ctypes.create_string_buffer(native({b"name": b"tank", b"pool_guid": 7, b"vdev_tree": tree}))
    command = ctypes.create_string_buffer(b"tank", 14000)
    struct.pack_into("=QQ", command, 12600, ctypes.addressof(config), len(config))
    expected = ZfsConfig(TANK, (b"/dev/a", b"/dev/b", b"/dev/log"), (b"/dev/s", b"/dev/c"))
    assert read_command(os.getpid(), ctypes.addressof(command)) == (b"tank", expected)
    for at, size in ((8, 100), (1 << 63, 100), (ctypes.addressof(config), 1 << 40)):
        struct.pack_into("=QQ", command, 12600, at, size)
        with pytest.raises((OSError, ValueError)):
            read_command(os.getpid(), ctypes.addressof(command))


@pytest.fixture
def two_disks(tmp_path):
    machine = Machine(tmp_path)
    for name, number, end in (("sda", "8:0", "a"), ("sdb", "8:16", "b")):
        machine.scsi(name, number, vpd83=page83(naa(f"5000c50015ea71a{end}")))
    return machine


def test_the_members_of_inactive_arrays_and_failed_ones_are_in_use(two_disks):
    text = "Personalities : [raid1]\nmd0 : inactive sda[0](S)\n      1 blocks\nmd1 : active raid1 sdb[1](F) gone[2]\n"
    two_disks.write("proc/mdstat", text)
    two_disks.write("sys/block/md1/md/uuid", "00010203-0405-0607-0809-0a0b0c0d0e0f\n")
    assert md.members(two_disks.root) == {DevNum(8, 0): None, DevNum(8, 16): Pool(PoolKind.MD, UUID.hex())}


def test_only_the_disks_whose_label_names_the_root_pool_are_the_systems_own(two_disks, monkeypatch):
    """sdb has the path that a missing member once had."""
    numbers = {b"/dev/sda": DevNum(8, 0), b"/dev/sdb": DevNum(8, 16)}
    monkeypatch.setattr("enforcer.storage.mounts.device_at", lambda _, path: [numbers[path]] if path in numbers else [])
    disks = LabDisks(two_disks.root)
    disks.write(DevNum(8, 0), ZFS_LIST_AT, zfs_label(7))
    disks.write(DevNum(8, 16), ZFS_LIST_AT, zfs_label(8))
    disks.zfs = SimpleNamespace(configs=lambda: {b"tank": ZfsConfig(TANK, tuple(numbers))})
    monkeypatch.setattr("enforcer.storage.identity.system.filesystem_of", lambda _: DevNum(0, 44))
    two_disks.mountinfo("22 1 0:44 / / rw - zfs tank/ROOT/debian rw\n")
    search = CachedSystemSearch(two_disks.ids(), disks=disks)
    assert search(guarded=lambda _: False).reasons == {DevNum(8, 0): "holds /"}

    def busy():
        raise TimeoutError

    disks.zfs.configs = busy
    assert search(guarded=lambda _: False).reasons == {DevNum(8, 0): "holds /"}
