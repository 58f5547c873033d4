# SPDX-License-Identifier: GPL-2.0-or-later
"""The labels by which md, ZFS and btrfs know their members.

No checksum is compared: a reader that is less strict than the driver finds a pool too many, never one too few.
"""

from __future__ import annotations

import itertools
import os
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems import superblocks
from enforcer.storage.paths import open_live
from enforcer.storage.pools import nvlist
from enforcer.storage.pools.zfs import zfs_pool
from enforcer.util.escape import from_bytes

_Read = Callable[[int, int], bytes]  # offset and length

_MD_MAGIC = 0xA92B4EFC  # include/uapi/linux/raid/md_p.h
_DDF_MAGIC = b"\xde\x11\xde\x11"  # super-ddf.c of mdadm
_IMSM_MAGIC = b"Intel Raid ISM Cfg Sig. "  # super-intel.c
_DRBD_MAGICS = (b"\x83\x74\x02\x6b", b"\x83\x74\x02\x6c", b"\x83\x74\x02\x6d")  # struct meta_data_on_disk
_LUKS_MAGIC = b"LUKS\xba\xbe"  # of both versions
_ZFS_LABEL = 256 << 10  # vdev_label_t, include/sys/vdev_impl.h
_ZFS_LIST_AT = 16 << 10
_ZFS_LIST_BYTES = 4096  # name and GUID come before the tree of disks (spa_config_generate)
_ZFS_AUXILIARY = (3, 4)  # POOL_STATE_SPARE, POOL_STATE_L2CACHE
_ZFS_RING = 128 << 10  # the second half of a label has the uberblocks, include/sys/uberblock_impl.h
_ZFS_SLOT = 1024  # each takes a multiple of this
_UBERBLOCK_MAGIC = 0x00BAB10C


@dataclass(frozen=True, slots=True)
class PoolLabel:
    """The pools that a disk belongs to. An ``auxiliary`` disk is a spare or a cache of ZFS, and names no pool."""

    pools: frozenset[Pool] = frozenset()
    auxiliary: bool = False


@dataclass(frozen=True, slots=True)
class MemberGeneration:
    """The last update that a member has got from its pool: the event count of md, or the txg of ZFS."""

    number: int
    created: int = 0  # an md array that is created again with its old UUID restarts its count

    def is_older_than(self, other: MemberGeneration) -> bool:
        """Return True if this member is more than one update behind.

        A crash can leave a working member one update behind (super_1_validate in drivers/md/md.c).
        """
        return self.created == other.created and self.number + 1 < other.number


def read_label(disks: DiskAccess, dev: DevNum, kind: PoolKind) -> PoolLabel:
    """Read the label of md, ZFS or btrfs from a device, past the cache.

    Not for an event loop. Raises OSError.
    """
    size = _size(disks, dev)
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return parse_label(disk.read, size, kind)


def read_generation(disks: DiskAccess, dev: DevNum, pool: Pool) -> MemberGeneration | None:
    """Read the generation of a member of md or ZFS; None if its label has none.

    Not for an event loop. Raises OSError.

    Unlike a label, it is a proof. So every place must be readable.
    """
    size = _size(disks, dev)
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        read = _zero_padded(disk.read, size)
        if pool.kind is PoolKind.ZFS:
            return MemberGeneration(max(_txgs(read, size))) if pool in _read_zfs_label(read, size).pools else None
        found = [generation for each, generation in _read_md_superblocks(read, size) if each == pool]
    return found[0] if len(found) == 1 else None


def _size(disks: DiskAccess, dev: DevNum) -> int:
    try:
        return (sysfs.read_int(f"{sysfs.link_of(disks.root, dev)}/size") or 0) * 512
    except sysfs.Unreadable as error:
        raise OSError(str(error)) from error


def _zero_padded(read: _Read, size: int) -> _Read:
    """Wrap ``read`` so that it returns zeros for all that lies outside the device."""
    return lambda offset, length: (read(offset, length) if 0 <= offset < size else b"").ljust(length, b"\0")


def is_luks(disks: DiskAccess, dev: DevNum) -> bool:
    """Return True if a device has the header of LUKS, which hides any label.

    Not for an event loop. Raises OSError.
    """
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return disk.read(0, len(_LUKS_MAGIC)) == _LUKS_MAGIC


def is_below_drbd(disks: DiskAccess, dev: DevNum) -> bool:
    """Return True if a device has the internal metadata of DRBD.

    Not for an event loop. Raises OSError.
    """
    size = _size(disks, dev)
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return has_drbd_metadata(disk.read, size)


def has_drbd_metadata(read: _Read, size: int) -> bool:
    """Check the end of a device of ``size`` bytes for DRBD's metadata. Raises OSError."""
    return _zero_padded(read, size)(size // 4096 * 4096 - 4096, 64)[60:] in _DRBD_MAGICS


def parse_label(read: _Read, size: int, kind: PoolKind) -> PoolLabel:
    """Read a label from a device of ``size`` bytes.

    Raises OSError if none was found, and a place could not be read.
    """
    errors = []

    def read_tolerantly(offset: int, length: int) -> bytes:
        try:
            return _zero_padded(read, size)(offset, length)
        except OSError as error:  # one bad sector must not cost a pool its disk
            errors.append(error)
            return bytes(length)

    if kind is PoolKind.ZFS:
        label = _read_zfs_label(read_tolerantly, size)
    elif kind is PoolKind.BTRFS:
        label = PoolLabel(frozenset(_read_btrfs_pool(read_tolerantly)))
    else:
        label = PoolLabel(frozenset(pool for pool, _ in _read_md_superblocks(read_tolerantly, size)))
    if errors and label == PoolLabel():
        raise errors[0]
    return label


def _read_zfs_label(read: _Read, size: int) -> PoolLabel:
    """Read the first of the four label copies that is in use.

    A detached disk keeps a label, with txg 0.
    """
    for start in _zfs_copies(size):
        pairs = nvlist.label_pairs(read(start + _ZFS_LIST_AT, _ZFS_LIST_BYTES))
        guid = pairs.get(b"pool_guid")
        name = pairs.get(b"name")
        if pairs.get(b"state") in _ZFS_AUXILIARY:
            return PoolLabel(auxiliary=True)
        if isinstance(guid, int) and isinstance(name, bytes) and pairs.get(b"txg"):
            return PoolLabel(frozenset({zfs_pool(guid, name)}))
    return PoolLabel()


def _zfs_copies(size: int) -> tuple[int, ...]:
    end = size // _ZFS_LABEL * _ZFS_LABEL
    return 0, _ZFS_LABEL, end - 2 * _ZFS_LABEL, end - _ZFS_LABEL


def _txgs(read: _Read, size: int) -> Iterator[int]:
    """Yield the txg of all labels and uberblocks.

    A label alone is written only when the configuration changes.
    """
    for start in _zfs_copies(size):
        txg = nvlist.label_pairs(read(start + _ZFS_LIST_AT, _ZFS_LIST_BYTES)).get(b"txg")
        yield txg if isinstance(txg, int) else 0
        ring = read(start + _ZFS_RING, _ZFS_RING)
        for order, at in itertools.product("<>", range(0, _ZFS_RING, _ZFS_SLOT)):  # in its writer's byte order
            magic, _, number = struct.unpack_from(f"{order}3Q", ring, at)
            if magic == _UBERBLOCK_MAGIC:
                yield number


def _read_btrfs_pool(read: _Read) -> Iterator[Pool]:
    own = superblocks.parse_btrfs(read(superblocks.BTRFS_AT, superblocks.BTRFS_SIZE))
    if own is not None and own.num_devices > 1:
        yield Pool(PoolKind.BTRFS, own.fsid.hex())


def _read_md_superblocks(read: _Read, size: int) -> Iterator[tuple[Pool, MemberGeneration | None]]:
    """Yield the array of every md superblock, because mdadm may choose any of them."""
    for at in (0, 4096, (size - 8192) // 4096 * 4096):  # versions 1.1, 1.2 and 1.0: struct mdp_superblock_1
        block = read(at, 256)
        if struct.unpack_from("<II", block) == (_MD_MAGIC, 1) and struct.unpack_from("<Q", block, 144)[0] * 512 == at:
            name = block[32:64].partition(b"\0")[0].split(b":", 1)[-1]  # without the home host
            created, events = struct.unpack_from("<Q128xQ", block, 64)
            yield Pool(PoolKind.MD, block[16:32].hex(), from_bytes(name)), MemberGeneration(events, created)
    block = read(size // 65536 * 65536 - 65536, 256)  # version 0.90: mdp_super_t
    words = struct.unpack_from("=16I", block)
    if words[:2] == (_MD_MAGIC, 0):
        uuid = "".join(f"{words[at]:08x}" for at in (5, 13, 14, 15))
        yield (
            Pool(PoolKind.MD, uuid, f"md{words[11]}"),
            MemberGeneration(struct.unpack_from("=Q", block, 156)[0], words[6]),
        )
    if (block := read(size - 512, 32)).startswith(_DDF_MAGIC):
        yield Pool(PoolKind.MD, block[8:].hex()), None
    for sector in (512, 4096):
        if (block := read(size - 2 * sector, 72)).startswith(_IMSM_MAGIC):
            family, original = struct.unpack_from("<I20xI", block, 40)
            yield Pool(PoolKind.MD, f"{original or family:016x}"), None
