# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the metadata of a volume group on one of its disks.

Format: lib/format_text/layout.h and lib/label/label.h of LVM2. A label in one of the first four sectors leads to the
PV header, and that to the metadata areas. Each area is a header and a ring of texts. The header has two slots: the
committed text, and the next one while a command is at work. Integers are little-endian.
"""

from __future__ import annotations

import struct
import zlib
from functools import lru_cache
from typing import NamedTuple

from enforcer.storage.marks.marks import DamagedMark, Read
from enforcer.util.escape import from_bytes

MAX_AREAS = 4
_SECTOR, _LABEL_SECTORS, _MDA_HEADER = 512, 4, 512  # LABEL_SCAN_SECTORS; MDA_HEADER_SIZE
HEAD_BYTES = _SECTOR * _LABEL_SECTORS
_MAGIC = b" LVM2 x[5A%r0N*>"  # FMTT_MAGIC
_IGNORED = 1  # RAW_LOCN_IGNORED
_INITIAL_CRC = 0xF597A6CF


class MetadataSlot(NamedTuple):
    """The location of one metadata text. All numbers but the checksum are bytes."""

    area_start: int
    area_size: int
    offset: int  # in its area
    length: int
    checksum: int

    def read_text(self, read: Read, max_bytes: int) -> bytes:
        """Read the first ``max_bytes`` of the text. Raises what ``read`` raises."""
        wanted = min(self.length, max_bytes)
        text = read(self.area_start + self.offset, min(wanted, self.area_size - self.offset))
        if len(text) < wanted:  # the text goes round
            text += read(self.area_start + _MDA_HEADER, wanted - len(text))
        return text


def read_slots(start: int, size: int, read: Read) -> list[MetadataSlot]:
    """Locate the committed text of an area, and the next one if there is one.

    Raises DamagedMark, and what ``read`` raises.
    """
    if start >= 1 << 60 or not _MDA_HEADER < size < 1 << 40:
        raise DamagedMark("a metadata area lies nowhere", struct.pack("<QQ", start, size))
    header = read(start, _MDA_HEADER)
    if len(header) < _MDA_HEADER or header[4:20] != _MAGIC or crc(header[4:]) != struct.unpack_from("<I", header)[0]:
        raise DamagedMark("a metadata area has no valid header", header)
    found = []
    for offset, length, checksum, flags in struct.iter_unpack("<QQII", header[40:88]):
        if not offset or not length or flags & _IGNORED:
            break
        if not _MDA_HEADER <= offset < size or length > size:
            raise DamagedMark("the metadata lies outside its area", header)
        found.append(MetadataSlot(start, size, offset, length, checksum))
    return found


def crc(data: bytes) -> int:
    """Compute calc_crc of lib/misc/crc.c: CRC-32 with its own start and no final inversion."""
    return zlib.crc32(data, _INITIAL_CRC ^ 0xFFFFFFFF) ^ 0xFFFFFFFF


def volume_uuid(head: bytes) -> str:
    """Return the UUID of the physical volume, without dashes, or ""."""
    sector, at = _find_label(head)
    return from_bytes(sector[at : at + 32])


def _find_label(head: bytes) -> tuple[bytes, int]:
    """Return the sector with the label and the offset of its PV header; nothing without a label."""
    for number in range(_LABEL_SECTORS):
        sector = head[number * _SECTOR : (number + 1) * _SECTOR]
        if len(sector) < _SECTOR or not sector.startswith(b"LABELONE") or sector[24:32] != b"LVM2 001":
            continue
        where, checksum, at = struct.unpack_from("<QII", sector, 8)
        if where != number or crc(sector[20:]) != checksum or not 32 <= at <= _SECTOR - 40:
            continue  # left over from something else; LVM skips it too
        return sector, at
    return b"", 0


def metadata_areas(head: bytes) -> list[tuple[int, int]] | None:
    """Return the offset and size in bytes of each metadata area, or None without a label.

    Raises DamagedMark.
    """
    sector, at = _find_label(head)
    return list(_parse_areas(sector, at)) if sector else None


@lru_cache(maxsize=16)  # by the sector, which each use reads from the disk
def _parse_areas(sector: bytes, at: int) -> list[tuple[int, int]]:
    lists = list(struct.iter_unpack("<QQ", sector[at + 40 : at + 40 + (_SECTOR - at - 40) // 16 * 16]))
    ends = [index for index, (offset, _) in enumerate(lists) if not offset]  # after the data areas, then after these
    if len(ends) < 2:
        raise DamagedMark("the PV header has no end", sector)
    return lists[ends[0] + 1 : ends[1]][:MAX_AREAS]
