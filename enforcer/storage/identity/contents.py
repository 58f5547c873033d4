# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the ids written on a whole disk: filesystem UUIDs, PV UUIDs and the partition table's GUID.

Offsets are those of the formats' own headers, and each UUID is spelt as in ``enforcer.settings.disks``. The bytes are
whatever somebody wrote, so what does not fit is left out, and nothing raises but ``read`` itself.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

from enforcer.settings.disks import DiskId, DiskIdKind
from enforcer.storage.filesystems import clusterfs
from enforcer.storage.lvm.label import volume_uuid

HEAD_BYTES = 65536 + 4096  # up to the end of the superblock that lies farthest from the beginning
MAX_PARTITIONS = 128
MAX_LOGICAL = 60  # block/partitions/msdos.c follows no endless chain either

Read = Callable[[int, int], bytes]  # offset and length, as OpenDisk.read

_UUIDS = (  # where a magic stands, the magic, where the 16 bytes of the UUID stand
    (1024 + 0x38, b"\x53\xef", 1024 + 0x68),  # struct ext4_super_block
    (0, b"XFSB", 32),  # struct xfs_dsb
    (65536 + 64, b"_BHRfS_M", 65536 + 32),  # struct btrfs_super_block: the same on all of its devices
    (1024, b"\x10\x20\xf5\xf2", 1024 + 108),  # struct f2fs_super_block
    (65536, b"\x01\x16\x19\x70\x00\x00\x00\x01", 65536 + 256),  # struct gfs2_sb
    (32768, b"JFS1", 32768 + 136),  # struct jfs_superblock
    (4096 - 10, b"SWAPSPACE2", 1024 + 12),  # union swap_header, with pages of 4 KiB
)
_SERIALS = (  # the same for short ones, and their length; little-endian numbers
    (82, b"FAT32   ", 67, 4),  # struct fat_boot_sector
    (54, b"FAT16   ", 39, 4),
    (54, b"FAT12   ", 39, 4),
    (3, b"EXFAT   ", 100, 4),
    (3, b"NTFS    ", 72, 8),
)
_EXTENDED = frozenset({0x05, 0x0F, 0x85})


def read_content_ids(read: Read) -> frozenset[DiskId]:
    """Read all ids by which the disk can be recognised. Raises what ``read`` raises."""
    head = read(0, HEAD_BYTES)
    found = set(filesystem_ids(head))
    if table := _parse_gpt_header(head):
        found.add(DiskId(DiskIdKind.DISK_GUID, table[0]))
    for start, _ in partitions(head, read):
        found.update(filesystem_ids(read(start, HEAD_BYTES)))
    return frozenset(found)


def partitions(head: bytes, read: Read) -> list[tuple[int, int]]:
    """List start and size of each partition in the table on the disk, in bytes.

    Raises what ``read`` raises.
    """
    table = _parse_gpt_header(head)
    found = [*(_gpt_parts(table, read) if table else _mbr_parts(head, read))]
    return [(start, size) for start, size in found[:MAX_PARTITIONS] if start]


def filesystem_ids(head: bytes) -> Iterator[DiskId]:
    """Yield the id of the filesystem, swap, LUKS container or physical volume that begins here.

    A stale header may add another.
    """
    for magic_at, magic, at in _UUIDS:
        if head.startswith(magic, magic_at) and (uuid := head[at : at + 16]).strip(b"\0"):
            yield DiskId(DiskIdKind.FS_UUID, uuid.hex())
    for magic_at, magic, at, length in _SERIALS:
        if head.startswith(magic, magic_at) and (serial := head[at : at + length]).strip(b"\0"):
            yield DiskId(DiskIdKind.FS_UUID, serial[::-1].hex())
    if uuid := clusterfs.ocfs2_uuid(head):
        yield DiskId(DiskIdKind.FS_UUID, uuid.hex())
    if head.startswith(b"LUKS\xba\xbe"):  # struct luks2_hdr_disk, and that of version 1
        text = head[168:208].partition(b"\0")[0].replace(b"-", b"").lower()
        if len(text) == 32 and text.isalnum():
            yield DiskId(DiskIdKind.FS_UUID, text.decode("ascii", "replace"))
    if volume := volume_uuid(head):
        yield DiskId(DiskIdKind.PV_UUID, volume)


def _parse_gpt_header(head: bytes) -> tuple[str, int, int, int, int] | None:
    """Parse a GPT header, or return None.

    The result is the GUID, the offset of the entries in bytes, their number, the size of one, and the size of a sector.
    """
    for sector in (512, 4096):
        if head.startswith(b"EFI PART", sector):
            guid = head[sector + 56 : sector + 72]
            at, count, size = struct.unpack_from("<QII", head, sector + 72)
            text = (guid[3::-1] + guid[5:3:-1] + guid[7:5:-1] + guid[8:]).hex()
            return text, at * sector, count, size, sector
    return None


def _gpt_parts(table: tuple[str, int, int, int, int], read: Read) -> Iterator[tuple[int, int]]:
    """Yield the start and size of each GPT partition, in bytes."""
    _, at, count, size, sector = table
    if not 128 <= size <= 4096 or at >= 1 << 40:
        return
    entries = read(at, min(count, MAX_PARTITIONS) * size)
    for entry in range(0, len(entries) - 127, size):
        if entries[entry : entry + 16].strip(b"\0"):
            first, last = struct.unpack_from("<QQ", entries, entry + 32)
            yield _valid_offset(first * sector), (last + 1 - first) * sector


def _mbr_parts(head: bytes, read: Read) -> Iterator[tuple[int, int]]:
    """Yield the start and size of each MBR partition, logical ones too, in bytes.

    Its sectors have 512 bytes nearly everywhere.
    """
    for kind, start, size in _mbr_entries(head):
        yield 0 if kind in _EXTENDED else _valid_offset(start * 512), size * 512
    chain = next((start for kind, start, _ in _mbr_entries(head) if kind in _EXTENDED), 0)
    following = chain
    for _ in range(MAX_LOGICAL if chain else 0):
        here = following
        following = 0
        for kind, start, size in _mbr_entries(read(here * 512, 512)):
            if kind in _EXTENDED:
                following = chain + start
            else:
                yield _valid_offset((here + start) * 512), size * 512
        if not following:
            return


def _mbr_entries(sector: bytes) -> list[tuple[int, int, int]]:
    """List type, first sector and number of sectors of the used entries in a partition table."""
    if len(sector) < 512 or sector[510:512] != b"\x55\xaa":
        return []
    found = [(sector[at + 4], *struct.unpack_from("<II", sector, at + 8)) for at in range(446, 510, 16)]
    return [(kind, start, size) for kind, start, size in found if kind and start]


def _valid_offset(offset: int) -> int:
    """Return the offset, or 0 if it is too large for pread(2). No partition starts at 0."""
    return offset if offset < 1 << 62 else 0
