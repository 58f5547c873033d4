# SPDX-License-Identifier: GPL-2.0-or-later
"""The bytes that other programs write to a disk, as far as the product reads them."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from enforcer.storage.lvm.label import crc
from tools.rig.machine import VG

MBR_AT = 446  # bytes
MD_AT = 4096  # version 1.2
BCACHE_AT = 4096
BTRFS_AT = 65536
XFS_LOG_AT = 4 << 20
FIRST = 2048  # the sector where the extents of a volume group begin
EXTENT = 8  # sectors
_PV = "P" * 32
_AREA_AT = 4096  # bytes
_AREA_BYTES = FIRST * 512 - _AREA_AT
_PARTS = {"thin-pool": ("metadata", "pool"), "thin": ("thin_pool",), "snapshot": ("origin", "cow_store")}


def mbr(*partitions: tuple[int, int], kind: int = 0x83) -> bytes:
    """A partition table, for ``MBR_AT``. Each partition has its start and its size, in sectors."""
    entries = b"".join(struct.pack("<B3xB3xII", 0, kind, start, size) for start, size in partitions)
    return entries.ljust(64, b"\0") + b"\x55\xaa"


def md_label(uuid: bytes, name: bytes = b"any:books", at: int = MD_AT, *, events: int = 0, created: int = 0) -> bytes:
    """A superblock of version 1, for that place in bytes."""
    return struct.pack("<II8x16s32sQ72xQ48xQ", 0xA92B4EFC, 1, uuid, name, created, at // 512, events)


def bcache_label(uuid: bytes) -> bytes:
    """A superblock, for ``BCACHE_AT``."""
    return bytes(24) + bytes.fromhex("c68573f64e1a45ca8265f57f48ba6d81") + uuid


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


def xfs_head(uuid: bytes) -> bytes:
    """The superblock of an XFS with a log of 1 MiB at ``XFS_LOG_AT`` (struct xfs_dsb)."""
    return struct.pack(">4sI24x16sQ28xI8xI24xB", b"XFSB", 4096, uuid, 1 << 10, 1024, 256, 10)


def xfs_log(sectors: int, change: int) -> bytes:
    """The beginning of a log in its first cycle. Only its last sector depends on ``change``."""
    return (b"\0\0\0\1".ljust(512, b"\0") * (200 + sectors)) + struct.pack(">II", 1, change)


def ext4_with_mmp(host: str, sequence: int, written_s: int) -> bytes:
    """A mounted ext4 of four blocks of 1 KiB, up to the end of its MMP block (struct mmp_struct)."""
    data = bytearray(ext4_head(b"with mmp", needs_recovery=True))
    struct.pack_into("<I", data, 1024 + 0x04, 4)
    struct.pack_into("<I", data, 1024 + 0x60, 0x104)
    struct.pack_into("<HQ", data, 1024 + 0x166, 5, 2)
    return bytes(data) + struct.pack("<IIQ64s944x", 0x4D4D50, sequence, written_s, host.encode())


def volume_names(volume: int) -> tuple[str, str]:
    """Name and uuid of the map of a volume of :func:`lvm_head`."""
    return f"vg-lv{volume}", f"LVM-{VG}{volume:032}"


def lvm_head(
    extents: Mapping[int, int],
    *,
    seqno: int = 1,
    group: str = "vg",
    each: int = 1,
    names: Mapping[int, str] | None = None,
    more: str = "",
) -> bytes:
    """The beginning of the only disk of a group. Volume 3 is ``lv3``.

    ``extents``: the first extent of each volume. ``each``: how many it has. ``more``: the text of other volumes.
    """
    names = {volume: f"lv{volume}" for volume in extents} | dict(names or {})
    volumes = "".join(
        f'{names[volume]} {{\nid = "{volume:032}"\nstatus = ["READ", "WRITE", "VISIBLE"]\nsegment1 {{\n'
        f'start_extent = 0\nextent_count = {each}\ntype = "striped"\nstripes = ["pv0", {extent}]\n}}\n}}\n'
        for volume, extent in extents.items()
    )
    return _lvm_head(group, VG, _PV, f"seqno = {seqno}\n", volumes + more)


class Volume(NamedTuple):
    """A volume of :func:`group_head`. One with an underscore in its name is a hidden part of another."""

    name: str
    kind: str = "striped"
    made_of: tuple[str, ...] = ()
    settings: str = ""  # more lines of its section


def lvm_id(name: str) -> str:
    """The UUID, without dashes, that :func:`group_head` gives to a group, a volume or a disk of this name."""
    return "".join(filter(str.isalnum, name)).ljust(32, "x")


def group_head(group: str, volumes: Sequence[Volume], disk: str, settings: str = "") -> bytes:
    """The beginning of the only disk of a group with any kinds of volumes. The third volume has extent 2."""
    text = ""
    for extent, (name, kind, made_of, more) in enumerate(volumes):
        on = "".join(f'{key} = "{part}"\n' for key, part in zip(_PARTS.get(kind, ()), made_of, strict=True))
        on = on or f'stripes = ["pv0", {extent}]\n'
        status = '"READ", "WRITE"' + ', "VISIBLE"' * ("_" not in name)
        segment = f'segment1 {{\nstart_extent = 0\nextent_count = 1\ntype = "{kind}"\n{on}}}'
        text += f'{name} {{\nid = "{lvm_id(name)}"\nstatus = [{status}]\n{more}\n{segment}\n}}\n'
    return _lvm_head(group, lvm_id(group), lvm_id(disk), f"seqno = 1\n{settings}\n", text)


def _lvm_head(group: str, uuid: str, disk: str, settings: str, volumes: str) -> bytes:
    text = (
        f'{group} {{\nid = "{uuid}"\n{settings}extent_size = {EXTENT}\nphysical_volumes {{\n'
        f'pv0 {{\nid = "{disk}"\npe_start = {FIRST}\n}}\n}}\nlogical_volumes {{\n{volumes}}}\n}}\n'
    ).encode()
    fields = b" LVM2 x[5A%r0N*>", 1, _AREA_AT, _AREA_BYTES, 512, len(text), crc(text)
    summed = struct.pack("<16sIQQQQI", *fields).ljust(508, b"\0")
    return _lvm_label(disk).ljust(_AREA_AT, b"\0") + struct.pack("<I", crc(summed)) + summed + text


def _lvm_label(disk: str) -> bytes:
    """The first two sectors. ``enforcer/storage/lvm/label.py`` describes them."""
    areas = struct.pack("<8Q", FIRST * 512, 0, 0, 0, _AREA_AT, _AREA_BYTES, 0, 0)
    summed = (struct.pack("<I8s32sQ", 32, b"LVM2 001", disk.encode(), 1 << 30) + areas).ljust(492, b"\0")
    return bytes(512) + struct.pack("<8sQI", b"LABELONE", 1, crc(summed)) + summed
