# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine with one LUN, on which all volumes of a group are active. Volume 3 has extent 3 and ``dm-3``."""

from __future__ import annotations

import contextlib
import errno
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from enforcer.model.extents import Extents
from enforcer.model.resource import DevNum, ResourceId
from enforcer.storage import dmtable
from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.lvm.label import crc
from enforcer.storage.superblocks import decode_dev
from tools.scaling import machine

_DISK = machine.numbers(1)[0]
_GROUP = "G" * 32
_PV = "P" * 32
_FIRST = 2048  # the sector where the extents begin
_EXTENT = 8  # sectors
_AREA_AT = 4096  # bytes
_HEADER = struct.Struct("=3I3Ii3IQ128s129s7x")  # struct dm_ioctl
_TARGET = struct.Struct("=QQiI16s")  # struct dm_target_spec
_INACTIVE = 1 << 12  # DM_QUERY_INACTIVE_TABLE_FLAG


def map_of(volume: int) -> DevNum:
    """The device of a volume."""
    return DevNum(253, volume)


def place_of(volume: int) -> tuple[ResourceId, Extents]:
    """The resource and the sectors that a lease of a volume names."""
    return ResourceId(machine.name(0), (f"lv-{volume:032}",)), ((_FIRST + _EXTENT * volume, _EXTENT),)


class GroupDisks(machine.BlankDisks):
    """Makes the machine below ``root``. Its LUN has the group's metadata, and can be cut. The volumes are empty."""

    def __init__(self, root: Path, volumes: int) -> None:
        super().__init__(root=root)
        self._head = _label().ljust(_AREA_AT, b"\0") + _area(volumes)
        machine.make(root, 1, mounted=0)
        disk = (root / f"sys/dev/block/{_DISK}").resolve()
        (root / "sys/bus/scsi").mkdir(parents=True)
        (disk / "device/subsystem").symlink_to(root / "sys/bus/scsi")
        (disk / "device/state").write_text("running\n")
        for volume in range(volumes):
            _make_map(root, disk, volume)

    @contextlib.contextmanager
    def opened(self, dev: DevNum, flags: int = os.O_RDONLY) -> Iterator[OpenDisk]:
        with super().opened(dev, flags) as blank:
            yield _Written(blank, self._head) if dev == _DISK else blank

    @contextlib.contextmanager
    def device_mapper(self) -> Iterator[OpenDisk]:
        yield _Mapper(-1)


class _Written(OpenDisk):
    def __init__(self, blank: OpenDisk, head: bytes) -> None:
        super().__init__(blank.fd)
        self._blank = blank
        self._head = head

    def read(self, offset: int, length: int) -> bytes:
        return self._head[offset : offset + length].ljust(length, b"\0")

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        return self._blank.ioctl(request, argument)


class _Mapper(OpenDisk):
    def ioctl(self, request: int, argument: Any = 0) -> Any:
        flags, _, _, number = _HEADER.unpack_from(argument)[7:11]
        dev = decode_dev(number)
        if dev != map_of(dev.minor):
            raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
        target = b""
        if request == dmtable.DM_TABLE_STATUS and not flags & _INACTIVE:
            target = _TARGET.pack(0, _EXTENT, 0, 0, b"linear") + f"{_DISK} {_FIRST + _EXTENT * dev.minor}\0".encode()
        size = _HEADER.size + len(target)
        name, uuid = (text.encode() for text in _names(dev.minor))
        argument[:size] = (
            _HEADER.pack(4, 0, 0, size, _HEADER.size, bool(target), 0, 0, 0, 0, number, name, uuid) + target
        )
        return 0


def _names(volume: int) -> tuple[str, str]:
    return f"vg-lv{volume}", f"LVM-{_GROUP}{volume:032}"


def _make_map(root: Path, disk: Path, volume: int) -> None:
    directory = root / f"sys/devices/virtual/block/dm-{volume}"
    for each in ("slaves", "holders", "dm"):
        (directory / each).mkdir(parents=True)
    dev = map_of(volume)
    name, uuid = _names(volume)
    uevent = f"MAJOR={dev.major}\nMINOR={dev.minor}\nDEVNAME={directory.name}\nDEVTYPE=disk"
    files = {"dev": dev, "size": _EXTENT, "diskseq": 2 + volume, "uevent": uevent, "dm/name": name, "dm/uuid": uuid}
    for file, text in files.items():
        (directory / file).write_text(f"{text}\n")
    (directory / "slaves" / disk.name).symlink_to(disk)
    for link in (disk / "holders" / directory.name, root / f"sys/dev/block/{dev}", root / "sys/block" / directory.name):
        link.symlink_to(os.path.relpath(directory, link.parent))


def _label() -> bytes:
    """The first two sectors. ``enforcer/storage/lvm/label.py`` describes them."""
    areas = struct.pack("<8Q", _FIRST * 512, 0, 0, 0, _AREA_AT, _FIRST * 512 - _AREA_AT, 0, 0)
    summed = (struct.pack("<I8s32sQ", 32, b"LVM2 001", _PV.encode(), 1 << 30) + areas).ljust(492, b"\0")
    return bytes(512) + struct.pack("<8sQI", b"LABELONE", 1, crc(summed)) + summed


def _area(volumes: int) -> bytes:
    listed = "".join(
        f'lv{volume} {{\nid = "{volume:032}"\nstatus = ["READ", "WRITE", "VISIBLE"]\nsegment1 {{\n'
        f'start_extent = 0\nextent_count = 1\ntype = "striped"\nstripes = ["pv0", {volume}]\n}}\n}}\n'
        for volume in range(volumes)
    )
    text = (
        f'vg {{\nid = "{_GROUP}"\nseqno = 1\nextent_size = {_EXTENT}\nphysical_volumes {{\n'
        f'pv0 {{\nid = "{_PV}"\npe_start = {_FIRST}\n}}\n}}\nlogical_volumes {{\n{listed}}}\n}}\n'
    ).encode()
    fields = b" LVM2 x[5A%r0N*>", 1, _AREA_AT, _FIRST * 512 - _AREA_AT, 512, len(text), crc(text)
    summed = struct.pack("<16sIQQQQI", *fields).ljust(508, b"\0")
    return struct.pack("<I", crc(summed)) + summed + text
