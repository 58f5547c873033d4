# SPDX-License-Identifier: GPL-2.0-or-later
"""What a block device stands on: its kind and the devices right below it.

The kernel tells it in four ways: a partition's directory lies in its disk's; stacking drivers (dm, md,
bcache, drbd) link their members in ``slaves`` (bd_link_disk_holder in block/holder.c); loop and zram name a
backing file; a disk has a ``device``. A virtual device that fits none of these may be a network client (rnbd)
whose storage other nodes see too, so it is *unknown*, not harmless.
"""

from __future__ import annotations

import os
import re
import stat
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage import nodes
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import names
from enforcer.storage.in_time import NOT_YET, InTime
from enforcer.storage.sysfs import (
    Late,
    Unreadable,
    children,
    device_dir,
    escape,
    exists,
    linked_devices,
    read_bytes,
    read_dev,
    read_int,
    read_text,
)

#: include/uapi/linux/loop.h
LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO64 = struct.Struct("=QQQQQIIII64s64s32sQQ")
#: Block drivers that make a device when somebody opens its number (those that give ``__register_blkdev()`` a probe
#: function: brd, loop, md), by major number, and what they call it (Documentation/admin-guide/devices.txt).
_MADE_BY_OPEN = {1: "ram", 7: "loop", 9: "md"}

#: The driver asks the filesystem that the file below lies on (loop_get_status), and its server may be dead.
_LOOPS = InTime(0.5)


class NoMembers(Unreadable):
    """All disks of an md array have vanished."""


class Kind(StrEnum):
    """How a device comes by its resources."""

    DISK = "disk"  # hardware: it names a LUN
    PARTITION = "partition"  # a piece of the one device below
    LV = "lv"  # a logical volume: a named piece of every device below
    MULTIPATH = "multipath"  # the same LUN as every device below
    PIECE = "piece"  # a map that stands for a partition (kpartx)
    USE = "use"  # any other stacking: it uses the devices below as they are
    REPLICA = "replica"  # DRBD: a volume that other nodes have too, over a disk of this node or none
    REMOTE = "remote"  # storage that a program or another machine serves to this node (nbd, ublk)
    EMPTY = "empty"  # no storage below, or none now
    UNKNOWN = "unknown"  # no hardware, nothing below that the kernel would name


@dataclass(frozen=True, slots=True)
class Layer:
    """One device and what is right below it, read at one moment."""

    dev: DevNum
    name: str
    directory: Path
    kind: Kind
    below: tuple[DevNum, ...] = ()
    partition: int = 0  # number, for PARTITION and PIECE
    dm_name: str = ""  # escaped
    dm_uuid: str = ""  # escaped
    gone: tuple[str, ...] = ()  # of a map: devices below it that the kernel has removed


def read_layer(root: Path, dev: DevNum) -> Layer:
    """Look at one device. Raises Unreadable if it is gone or half gone or cannot be read."""
    directory = device_dir(root, dev)
    if directory is None:
        raise Unreadable(f"there is no block device {dev}")
    number = read_int(f"{directory}/partition")
    if number is not None:
        whole = read_dev(directory.parent)
        if whole is None:
            raise Unreadable(f"the disk of {directory.name} went away")
        return Layer(dev, directory.name, directory, Kind.PARTITION, (whole,), number)
    if exists(f"{directory}/dm"):
        return _dm_layer(dev, directory)
    if directory.name.startswith("md"):
        below = _members(directory)
    else:
        below = tuple(lower for _, lower in linked_devices(directory / "slaves"))
    if re.fullmatch(r"drbd\d+", directory.name):
        return Layer(dev, directory.name, directory, Kind.REPLICA, below)
    if below:
        return Layer(dev, directory.name, directory, Kind.USE, below)
    if exists(f"{directory}/device"):
        return Layer(dev, directory.name, directory, Kind.DISK)
    return _virtual_layer(root, dev, directory)


def made_by_open(root: Path, dev: DevNum) -> Layer | None:
    """The device that the first open of this number will make; None if it is there already, or if no driver makes it.

    It has no storage yet. Any other missing device stays unknown, because the open may load a driver that finds a LUN.
    Raises Unreadable.
    """
    if dev.major not in _MADE_BY_OPEN or device_dir(root, dev) is not None:
        return None
    return Layer(dev, f"{_MADE_BY_OPEN[dev.major]}{dev.minor}", root / "sys/dev/block" / str(dev), Kind.EMPTY)


def is_multipath_path(layer: Layer) -> bool:
    """True if a multipath map holds this device. Raises Unreadable."""
    for name in children(f"{layer.directory}/holders"):
        uuid = read_text(f"{layer.directory}/holders/{name}/dm/uuid") or ""
        if names.is_multipath(uuid) or names.lvm_uuid(uuid):  # a disk of a group may have hundreds of holders
            return names.is_multipath(uuid)
    return False


def multipath_maps(directory: Path) -> set[str]:
    """The multipath maps that a disk is a path of, by their kernel names. Raises Unreadable."""
    holders = directory / "holders"
    return {name for name in children(holders) if names.is_multipath(read_text(holders / name / "dm/uuid") or "")}


def holders(directory: Path) -> Iterator[tuple[str, str]]:
    """Name and uuid of each map that holds a device; both are empty for another holder. Raises Unreadable."""
    for each in children(f"{directory}/holders"):
        holder = f"{directory}/holders/{each}"
        try:
            name, uuid = read_text(f"{holder}/dm/name"), read_text(f"{holder}/dm/uuid")
        except Unreadable:
            continue  # EINVAL: the map is being removed (dm_attr_show, drivers/md/dm-sysfs.c)
        if uuid is not None or not each.startswith("dm-"):
            yield name or "", uuid or ""


def carries_paths(uuid: str) -> bool:
    """True for the uuid of a multipath map, or of a piece of one."""
    part = names.kpartx_part(uuid)
    return names.is_multipath(part[1] if part else uuid)


def slaves(directory: Path) -> dict[str, DevNum | None]:
    """The devices below a map, by name. It keeps the link of one that is gone (None), until it gets another table.

    Raises Unreadable.
    """
    return {name: read_dev(f"{directory}/slaves/{name}") for name in children(f"{directory}/slaves")}


def _members(array: Path) -> tuple[DevNum, ...]:
    """An md array goes on without a disk that has vanished, and lists it until somebody removes the member."""
    linked = slaves(array)
    left = tuple(filter(None, linked.values()))
    if linked and not left:
        raise NoMembers(f"{escape(os.fsencode(max(linked)))} in {array.name}/slaves went away")
    return left


def _dm_layer(dev: DevNum, directory: Path) -> Layer:
    linked = slaves(directory)
    below = tuple(lower for lower in linked.values() if lower is not None)
    dm_name = read_text(f"{directory}/dm/name") or ""
    uuid = read_text(f"{directory}/dm/uuid") or ""
    kind, number = Kind.USE, 0
    if not below and names.is_multipath(uuid):
        kind = Kind.UNKNOWN  # all of its paths are gone, and what waits in it is for the LUN that they led to
    elif not below:
        kind = Kind.EMPTY  # no table yet, or only error and zero targets
    elif names.lvm_uuid(uuid):
        kind = Kind.LV
    elif names.is_multipath(uuid):
        kind = Kind.MULTIPATH
    elif part := names.kpartx_part(uuid):
        kind, number = Kind.PIECE, part[0]
    gone = () if names.is_multipath(uuid) else tuple(name for name, lower in linked.items() if lower is None)
    return Layer(dev, directory.name, directory, kind, below, number, dm_name, uuid, gone)


def _virtual_layer(root: Path, dev: DevNum, directory: Path) -> Layer:
    name = directory.name

    def layer(kind: Kind, *below: DevNum) -> Layer:
        return Layer(dev, name, directory, kind, below)

    if re.fullmatch(r"loop\d+", name):
        if not (directory / "loop").exists():
            return layer(Kind.EMPTY)
        try:
            backing = _LOOPS.ask((root, dev), partial(loop_backing, root, dev, directory))
        except TimeoutError:
            raise Late(f"the filesystem below {name} {NOT_YET}") from None
        return layer(Kind.USE, backing) if backing else layer(Kind.EMPTY)
    if re.fullmatch(r"zram\d+", name):
        if not read_int(f"{directory}/size"):
            return layer(Kind.EMPTY)  # who gives it a backing device now may wait for our answer, and locks that file
        path = _path(read_bytes(f"{directory}/backing_dev"))  # drivers/block/zram: "none" or a path
        if path in (b"", b"none"):
            return layer(Kind.EMPTY)
        lower = _block_node(root, path)
        return layer(Kind.USE, lower) if lower else layer(Kind.EMPTY)
    if re.fullmatch(r"(ram|nullb|pmem)\d+", name) or (directory / "md").exists():
        return layer(Kind.EMPTY)  # memory of this node; an md array without members
    if re.fullmatch(r"(zd|zloop)\d+", name):
        return layer(Kind.EMPTY)  # a volume of a ZFS pool, which this node alone has imported; files of a directory
    if re.fullmatch(r"nbd\d+", name):  # without a pid it is not connected (drivers/block/nbd.c)
        return layer(Kind.REMOTE if (directory / "pid").exists() else Kind.EMPTY)
    if re.fullmatch(r"ublkb\d+", name):
        return layer(Kind.REMOTE)
    if name.startswith("nvme"):
        return layer(Kind.DISK)  # a multipath head lies below devices/virtual/nvme-subsystem
    return layer(Kind.UNKNOWN)


def loop_backing(root: Path, dev: DevNum, directory: Path) -> DevNum | None:
    """The block device that a loop device maps, or None if it maps a regular file or nothing.

    The text in ``loop/backing_file`` is a path in whatever mount namespace, and may name another file here. So the
    kernel is asked (LOOP_GET_STATUS64, ``lo_rdevice``: drivers/block/loop.c), unless the file here fits. That takes an
    open, and ``losetup -d`` detaches nothing while it lasts. Raises Unreadable if neither tells.
    """
    path = _path(read_bytes(f"{directory}/loop/backing_file"))
    if not path or _is_its_image(root, path, directory):
        return None
    try:
        with DiskAccess(root=root).opened(dev) as loop:  # answered by the driver: no disk is read
            info = bytearray(_LOOP_INFO64.size)
            loop.ioctl(LOOP_GET_STATUS64, info)
            rdevice: int = _LOOP_INFO64.unpack(info)[2]
            return DevNum(os.major(rdevice), os.minor(rdevice)) if rdevice else None
    except OSError:
        return _block_node(root, path)


def _is_its_image(root: Path, path: bytes, directory: Path) -> bool:
    """True if the path leads to a regular file that gives a loop device exactly its size (get_size, loop.c)."""
    try:
        file = Path(nodes.below_root(root, path)).stat()
    except (OSError, ValueError):
        return False
    sectors = (file.st_size - (read_int(f"{directory}/loop/offset") or 0)) // 512
    return stat.S_ISREG(file.st_mode) and 0 < sectors == read_int(f"{directory}/size")


def _path(data: bytes | None) -> bytes:
    """A path out of an attribute: only the newline that the kernel adds is not part of it."""
    return (data or b"").removesuffix(b"\n")


def _block_node(root: Path, path: bytes) -> DevNum | None:
    """The device that a node stands for, None for any other file. Raises Unreadable."""
    try:
        return nodes.number_of(cached_stat(nodes.below_root(root, path)))
    except (OSError, ValueError) as error:
        raise Unreadable(f"cannot tell what backs it: {escape(path)}: {error.__class__.__name__}") from error
