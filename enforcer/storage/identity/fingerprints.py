# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the UUIDs of a disk, and a digest of the places that its use changes. It writes nothing.

=========  =============================================================================================================
ext2 to 4  the superblock, which has the time and the number of its mounts
XFS        the head of the log. A mount leaves the superblock alone, but writes there (xlog_clear_stale_blocks)
btrfs      the superblock, which changes with the first transaction
md, ZFS    the superblock and the array's first data; the ring of uberblocks
LVM        the header of the metadata, and all this for the first volumes
LUKS       the first encrypted blocks
=========  =============================================================================================================

The bytes are whatever somebody wrote, so what does not fit is left out.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import struct
from collections.abc import Iterator
from typing import NamedTuple

from enforcer.model.disks.disk_content import short_hash
from enforcer.model.disks.pools import PoolKind
from enforcer.storage.filesystems import clusterfs
from enforcer.storage.identity import contents
from enforcer.storage.identity.contents import HEAD_BYTES, Read
from enforcer.storage.lvm import label, metadata
from enforcer.storage.marks.marks import DamagedMark
from enforcer.storage.pools import nvlist
from enforcer.storage.pools.labels import has_drbd_metadata, parse_label

_MAX_VOLUMES = 16
_MAX_LAYERS = 4
_MAX_METADATA_BYTES = 1 << 20  # bytes of LVM's metadata
_SECTOR = 512
_SWAP = (4096 - 10, b"SWAPSPACE2")  # its header never changes, so two copies would look alike for ever
#: All nodes write there by design: SBD, Oracle ASM and GFS2.
_WRITTEN_BY_ALL = ((0, b"SBD_SBD_"), (32, b"ORCLDISK"), (65536, b"\x01\x16\x19\x70\x00\x00\x00\x01"))
_MD_MAGIC = struct.pack("<II", 0xA92B4EFC, 1)  # struct mdp_superblock_1
_XFS_RECORD = b"\xfe\xed\xba\xbe"  # XLOG_HEADER_MAGIC_NUM
_LUKS2_DATA = re.compile(rb'"segments"\s*:\s*\{.*?"offset"\s*:\s*"([0-9]{1,18})"', re.DOTALL)


class Fingerprint(NamedTuple):
    uuids: str = ""  # a hash of all; empty if it has none
    digest: str = ""
    left_out: bool = False  # all nodes write it by design, or DRBD keeps it equal to another disk
    has_stack: bool = False  # an md array or a volume that writes to it as soon as udev starts it


def read_fingerprint(read: Read, size: int) -> Fingerprint:
    """Read a disk of ``size`` bytes. Raises OSError."""
    reader = _DigestReader(read)
    disk = _Area(reader.read, size)
    head = disk.read(0, HEAD_BYTES)
    parts = [disk.part(*place) for place in contents.partitions(head, disk.read)]
    uuids = set[str]()
    for area in (disk, *parts):
        first = head if area is disk else area.read(0, HEAD_BYTES)
        arrays = [each.id for each in parse_label(area.read, area.size, PoolKind.MD).pools]
        reader.has_stack |= bool(arrays)
        uuids.update(_uuids(area, first, arrays))
        reader.read_changing_blocks(area, first, _MAX_LAYERS)
    if reader.error is not None:
        raise reader.error
    digest = reader.digest.hexdigest()[:16]
    return Fingerprint(short_hash(*sorted(uuids)) if uuids else "", digest, reader.left_out, reader.has_stack)


class _Area(NamedTuple):
    """A disk, or a part of one."""

    source: Read
    size: int

    def read(self, offset: int, length: int) -> bytes:
        """Read bytes, with zeros for all that lies outside the area."""
        inside = min(length, self.size - offset)
        return (self.source(offset, inside) if offset >= 0 and inside > 0 else b"").ljust(length, b"\0")

    def part(self, start: int, size: int) -> _Area:
        return _Area(lambda offset, length: self.read(start + offset, length), min(size, self.size - start))


class _DigestReader:
    """Reads a disk, and digests all that it reads except trailing zeros.

    So the digest does not depend on the size of the disk.
    """

    def __init__(self, read: Read) -> None:
        self._read = read
        self._volumes = 0
        self.digest = hashlib.sha256()
        self.error: OSError | None = None  # the parsers of labels go on after one
        self.left_out = self.has_stack = False

    def read(self, offset: int, length: int) -> bytes:
        if self.error is not None:
            raise self.error
        try:
            data = self._read(offset, length)
        except OSError as error:
            self.error = error
            raise
        self.digest.update(data.rstrip(b"\0"))
        return data

    def read_changing_blocks(self, area: _Area, head: bytes, layers: int) -> None:
        """Read what a use of the area changes beyond its head."""
        self.left_out |= any(head.startswith(magic, at) for at, magic in _WRITTEN_BY_ALL)
        self.left_out |= bool(clusterfs.ocfs2_uuid(head))
        self.left_out |= has_drbd_metadata(area.read, area.size)
        if head.startswith(b"XFSB"):
            _find_log_head(area, head)
        for inner in self._inner_areas(area, head) if layers else ():
            self.read_changing_blocks(inner, inner.read(0, HEAD_BYTES), layers - 1)

    def _inner_areas(self, area: _Area, head: bytes) -> Iterator[_Area]:
        for at in (0, 4096):
            if head.startswith(_MD_MAGIC, at):
                yield area.part(struct.unpack_from("<Q", head, at + 128)[0] * _SECTOR, area.size)
        if head.startswith(b"LUKS\xba\xbe\0\1"):
            yield area.part(struct.unpack_from(">I", head, 104)[0] * _SECTOR, area.size)
        elif head.startswith(b"LUKS\xba\xbe") and (data := _LUKS2_DATA.search(head)):
            yield area.part(int(data[1]), area.size)
        if group := _read_group(area, head):
            self.left_out |= "lvmlock" in group.volumes  # sanlock writes there on every node, for lvmlockd
            self.has_stack |= any(each.kind != "striped" or each.made_of for each in group.volumes.values())
            for _, volume in sorted(group.volumes.items()):
                on_disk = _volume_area(area, volume, label.volume_uuid(head))
                if on_disk is not None and self._volumes < _MAX_VOLUMES:
                    self._volumes += 1
                    yield on_disk


def _uuids(area: _Area, head: bytes, arrays: list[str]) -> Iterator[str]:
    """Yield the ids of the filesystem, physical volume, LUKS container or pool.

    The members of one pool get different ids.
    """
    if not _is_only_swap(area, head):
        yield from (mark.value for mark in contents.filesystem_ids(head))
    if head.startswith(b"_BHRfS_M", 65536 + 64):
        yield head[65536 + 267 : 65536 + 283].hex()  # dev_item.uuid in struct btrfs_super_block
    if arrays:
        yield from arrays
        blocks = (area.read(at, 256) for at in (0, 4096, (area.size - 8192) // 4096 * 4096))
        yield from (block[168:184].hex() for block in blocks if block.startswith(_MD_MAGIC))
    pairs = nvlist.label_pairs(head[16 << 10 : 20 << 10])
    if b"pool_guid" in pairs:
        area.read(128 << 10, 128 << 10)  # vdev_label_t
        yield f"{pairs[b'pool_guid']!r} {pairs.get(b'guid')!r}"


def _is_only_swap(area: _Area, head: bytes) -> bool:
    """Return True for swap, or a physical volume that holds nothing else."""
    group = _read_group(area, head)
    volumes = (_volume_area(area, each, label.volume_uuid(head)) for each in group.volumes.values()) if group else ()
    on_disk = [*filter(None, volumes)] or [area]
    return all(each.read(0, 4096).startswith(_SWAP[1], _SWAP[0]) for each in on_disk)


def _find_log_head(area: _Area, superblock: bytes) -> None:
    """Read up to the first block of the log that its present cycle has not reached, as xlog_find_head does."""
    block_bytes, first, group_blocks, blocks, group_bits = struct.unpack_from(">4xI40xQ28xI8xI24xB", superblock)
    if not first:
        return  # the log is on another device
    start = ((first >> group_bits) * group_blocks + (first & ((1 << group_bits) - 1))) * block_bytes
    log = area.part(start, blocks * block_bytes)

    def cycle(sector: int) -> bytes:
        data = log.read(sector * _SECTOR, _SECTOR)
        return data[4:8] if data.startswith(_XFS_RECORD) else data[:4]

    present, reached, beyond = cycle(0), 0, log.size // _SECTOR
    while beyond - reached > 1:
        middle = (reached + beyond) // 2
        reached, beyond = (middle, beyond) if cycle(middle) == present else (reached, middle)
    log.read(max(0, beyond * _SECTOR - 32768), 32768)  # the last records have the times of the last changes


def _read_group(area: _Area, head: bytes) -> metadata.VolumeGroupMetadata | None:
    with contextlib.suppress(DamagedMark, metadata.BadMetadata):
        for start, size in (label.metadata_areas(head) or ())[:1]:
            for slot in label.read_slots(start, size, area.read)[:1]:
                return metadata.parse(slot.read_text(area.read, _MAX_METADATA_BYTES))
    return None


def _volume_area(disk: _Area, volume: metadata.Volume, uuid: str) -> _Area | None:
    """Map the segments of a volume that lie on this disk.

    A stripe is read as if it were the whole segment.
    """
    stretches = [
        (each.start * _SECTOR, disk.part(first * _SECTOR, each.length // each.stripes * _SECTOR))
        for each in volume.segments
        for on, first in each.areas
        if on == uuid
    ]

    def read(offset: int, length: int) -> bytes:
        inside = (part.read(offset - start, length) for start, part in stretches if 0 <= offset - start < part.size)
        return next(inside, b"")

    return _Area(read, max(start + part.size for start, part in stretches)) if stretches else None
