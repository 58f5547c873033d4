# SPDX-License-Identifier: GPL-2.0-or-later
"""The labels by which md, ZFS and btrfs know their members.

No checksum is compared: a reader that is less strict than the driver finds a pool too many, never one too few.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from enforcer.model.escape import from_bytes
from enforcer.model.pools import Pool, PoolKind
from enforcer.model.resource import DevNum
from enforcer.storage import superblocks, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.paths import readable
from enforcer.storage.pools import nvlist
from enforcer.storage.pools.zfs import zfs_pool

_Read = Callable[[int, int], bytes]  # offset and length

_MD_MAGIC = 0xA92B4EFC  # include/uapi/linux/raid/md_p.h
_DDF_MAGIC = b"\xde\x11\xde\x11"  # super-ddf.c of mdadm
_IMSM_MAGIC = b"Intel Raid ISM Cfg Sig. "  # super-intel.c
_LUKS_MAGIC = b"LUKS\xba\xbe"  # of both versions
_ZFS_LABEL = 256 << 10  # vdev_label_t, include/sys/vdev_impl.h
_ZFS_LIST_AT = 16 << 10
_ZFS_LIST_BYTES = 4096  # name and GUID come before the tree of disks (spa_config_generate)
_ZFS_AUXILIARY = (3, 4)  # POOL_STATE_SPARE, POOL_STATE_L2CACHE


@dataclass(frozen=True, slots=True)
class Label:
    """The pools that a disk belongs to. An ``auxiliary`` disk is a spare or a cache of ZFS, and names no pool."""

    pools: frozenset[Pool] = frozenset()
    auxiliary: bool = False


def read_label(disks: DiskAccess, dev: DevNum, kind: PoolKind) -> Label:
    """Read the label of md, ZFS or btrfs from a device, past the cache. Not for the loop. Raises OSError."""
    try:
        size = (sysfs.read_int(f"{sysfs.link_of(disks.root, dev)}/size") or 0) * 512
    except sysfs.Unreadable as error:
        raise OSError(str(error)) from error
    with readable(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return parse_label(disk.read, size, kind)


def is_luks(disks: DiskAccess, dev: DevNum) -> bool:
    """Tell whether a device has the header of LUKS, which hides any label. Not for the loop. Raises OSError."""
    with readable(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return disk.read(0, len(_LUKS_MAGIC)) == _LUKS_MAGIC


def parse_label(read: _Read, size: int, kind: PoolKind) -> Label:
    """Read a label from a device of ``size`` bytes. Raises OSError if none was found, and a place could not be read."""
    errors = []

    def within(offset: int, length: int) -> bytes:
        try:
            return read(offset, length).ljust(length, b"\0") if 0 <= offset < size else bytes(length)
        except OSError as error:  # one bad sector must not cost a pool its disk
            errors.append(error)
            return bytes(length)

    if kind is PoolKind.ZFS:
        label = _zfs(within, size)
    else:
        label = Label(frozenset(_btrfs(within) if kind is PoolKind.BTRFS else _arrays(within, size)))
    if errors and label == Label():
        raise errors[0]
    return label


def _zfs(read: _Read, size: int) -> Label:
    """The first of the four copies that is in use. A detached disk keeps a label, with txg 0."""
    end = size // _ZFS_LABEL * _ZFS_LABEL
    for start in (0, _ZFS_LABEL, end - 2 * _ZFS_LABEL, end - _ZFS_LABEL):
        pairs = nvlist.label_pairs(read(start + _ZFS_LIST_AT, _ZFS_LIST_BYTES))
        guid = pairs.get(b"pool_guid")
        name = pairs.get(b"name")
        if pairs.get(b"state") in _ZFS_AUXILIARY:
            return Label(auxiliary=True)
        if isinstance(guid, int) and isinstance(name, bytes) and pairs.get(b"txg"):
            return Label(frozenset({zfs_pool(guid, name)}))
    return Label()


def _btrfs(read: _Read) -> Iterator[Pool]:
    own = superblocks.btrfs(read(superblocks.BTRFS_AT, superblocks.BTRFS_SIZE))
    if own is not None and own.num_devices > 1:
        yield Pool(PoolKind.BTRFS, own.fsid.hex())


def _arrays(read: _Read, size: int) -> Iterator[Pool]:
    """All superblocks, because mdadm may choose any of them."""
    for at in (0, 4096, (size - 8192) // 4096 * 4096):  # versions 1.1, 1.2 and 1.0: struct mdp_superblock_1
        block = read(at, 256)
        if struct.unpack_from("<II", block) == (_MD_MAGIC, 1) and struct.unpack_from("<Q", block, 144)[0] * 512 == at:
            name = block[32:64].partition(b"\0")[0]
            yield Pool(PoolKind.MD, block[16:32].hex(), from_bytes(name.split(b":", 1)[-1]))  # without the home host
    block = read(size // 65536 * 65536 - 65536, 64)  # version 0.90: mdp_super_t
    words = struct.unpack("=16I", block)
    if words[:2] == (_MD_MAGIC, 0):
        yield Pool(PoolKind.MD, "".join(f"{words[at]:08x}" for at in (5, 13, 14, 15)), f"md{words[11]}")
    if (block := read(size - 512, 32)).startswith(_DDF_MAGIC):
        yield Pool(PoolKind.MD, block[8:].hex())
    for sector in (512, 4096):
        if (block := read(size - 2 * sector, 72)).startswith(_IMSM_MAGIC):
            family, original = struct.unpack_from("<I20xI", block, 40)
            yield Pool(PoolKind.MD, f"{original or family:016x}")
