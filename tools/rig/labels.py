# SPDX-License-Identifier: GPL-2.0-or-later
"""The bytes that other programs write to a disk, as far as the product reads them."""

from __future__ import annotations

import struct
from collections.abc import Mapping

from enforcer.storage.lvm.label import crc
from tools.rig.machine import VG

MBR_AT = 446  # bytes
MD_AT = 4096  # version 1.2
BTRFS_AT = 65536
FIRST = 2048  # the sector where the extents of a volume group begin
EXTENT = 8  # sectors
_PV = "P" * 32
_AREA_AT = 4096  # bytes
_AREA_BYTES = FIRST * 512 - _AREA_AT


def mbr(*partitions: tuple[int, int], kind: int = 0x83) -> bytes:
    """A partition table, for ``MBR_AT``. Each partition has its start and its size, in sectors."""
    entries = b"".join(struct.pack("<B3xB3xII", 0, kind, start, size) for start, size in partitions)
    return entries.ljust(64, b"\0") + b"\x55\xaa"


def md_label(uuid: bytes, name: bytes = b"any:books", at: int = MD_AT, *, events: int = 0, created: int = 0) -> bytes:
    """A superblock of version 1, for that place in bytes."""
    return struct.pack("<II8x16s32sQ72xQ48xQ", 0xA92B4EFC, 1, uuid, name, created, at // 512, events)


def btrfs_label(fsid: bytes, devices: int, devid: int = 0, *, generation: int = 0, uuid: bytes = b"") -> bytes:
    """A superblock, for ``BTRFS_AT``."""
    return struct.pack("<32x16sQQ8sQ56xQ57xQ58x16s", fsid, BTRFS_AT, 0, b"_BHRfS_M", generation, devices, devid, uuid)


def ext4_head(uuid: bytes = b"", *, mounts: int = 0, mounted_s: int = 0, needs_recovery: bool = False) -> bytes:
    """The beginning of an ext4 with a journal (struct ext4_super_block, fs/ext4/ext4.h)."""
    data = bytearray(2048)
    struct.pack_into("<IIH2xH", data, 1024 + 0x2C, mounted_s, 0, mounts, 0xEF53)
    struct.pack_into("<II4x16s", data, 1024 + 0x5C, 4, 4 * needs_recovery, uuid)
    struct.pack_into("<I", data, 1024 + 0xE0, 8)
    return bytes(data)


def volume_names(volume: int) -> tuple[str, str]:
    """Name and uuid of the map of a volume of :func:`lvm_head`."""
    return f"vg-lv{volume}", f"LVM-{VG}{volume:032}"


def lvm_head(extents: Mapping[int, int], *, seqno: int = 1, group: str = "vg") -> bytes:
    """The beginning of the only disk of a group. ``extents``: the one extent of each volume. Volume 3 is ``lv3``."""
    volumes = "".join(
        f'lv{volume} {{\nid = "{volume:032}"\nstatus = ["READ", "WRITE", "VISIBLE"]\nsegment1 {{\n'
        f'start_extent = 0\nextent_count = 1\ntype = "striped"\nstripes = ["pv0", {extent}]\n}}\n}}\n'
        for volume, extent in extents.items()
    )
    text = (
        f'{group} {{\nid = "{VG}"\nseqno = {seqno}\nextent_size = {EXTENT}\nphysical_volumes {{\n'
        f'pv0 {{\nid = "{_PV}"\npe_start = {FIRST}\n}}\n}}\nlogical_volumes {{\n{volumes}}}\n}}\n'
    ).encode()
    fields = b" LVM2 x[5A%r0N*>", 1, _AREA_AT, _AREA_BYTES, 512, len(text), crc(text)
    summed = struct.pack("<16sIQQQQI", *fields).ljust(508, b"\0")
    return _lvm_label().ljust(_AREA_AT, b"\0") + struct.pack("<I", crc(summed)) + summed + text


def _lvm_label() -> bytes:
    """The first two sectors. ``enforcer/storage/lvm/label.py`` describes them."""
    areas = struct.pack("<8Q", FIRST * 512, 0, 0, 0, _AREA_AT, _AREA_BYTES, 0, 0)
    summed = (struct.pack("<I8s32sQ", 32, b"LVM2 001", _PV.encode(), 1 << 30) + areas).ljust(492, b"\0")
    return bytes(512) + struct.pack("<8sQI", b"LABELONE", 1, crc(summed)) + summed
