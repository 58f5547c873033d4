# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the kind of a block device, and the devices directly below it.

The kernel shows it in four ways: a partition's directory lies in its disk's; stacking drivers (dm, md, bcache, drbd)
link their members in ``slaves`` (bd_link_disk_holder in block/holder.c); loop and zram name a backing file; a disk has
a ``device``. A virtual device that fits none of these may be a network client (rnbd) whose storage other nodes see too,
so it is *unknown*, not harmless.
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
from enforcer.storage.sysfs import (
    NoAnswerYet,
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
from enforcer.storage.timed_calls import NOT_YET, TimedCalls

#: include/uapi/linux/loop.h
LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO64 = struct.Struct("=QQQQQIIII64s64s32sQQ")
#: Block drivers that make a device when somebody opens its number (those that give ``__register_blkdev()`` a probe
#: function: brd, loop, md), by major number, and what they call it (Documentation/admin-guide/devices.txt).
_MADE_BY_OPEN = {1: "ram", 7: "loop", 9: "md"}

#: The driver asks the filesystem that the file below lies on (loop_get_status), and its server may be dead.
_LOOP_CALLS = TimedCalls(0.5)


class NoMembers(Unreadable):
    """All disks of an md array have vanished."""


class LayerKind(StrEnum):
    """The kind of a device, which decides how it gets its resources."""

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
class DeviceLayer:
    """One device and what is right below it, read at one moment."""

    dev: DevNum
    name: str
    directory: Path
    kind: LayerKind
    below: tuple[DevNum, ...] = ()
    partition: int = 0  # number, for PARTITION and PIECE
    dm_name: str = ""  # escaped
    dm_uuid: str = ""  # escaped
    gone: tuple[str, ...] = ()  # of a map: devices below it that the kernel has removed


def read_layer(root: Path, dev: DevNum) -> DeviceLayer:
    """Read one device. Raises Unreadable if it is gone, half gone or unreadable."""
    directory = device_dir(root, dev)
    if directory is None:
        raise Unreadable(f"there is no block device {dev}")
    number = read_int(f"{directory}/partition")
    if number is not None:
        whole = read_dev(directory.parent)
        if whole is None:
            raise Unreadable(f"the disk of {directory.name} went away")
        return DeviceLayer(dev, directory.name, directory, LayerKind.PARTITION, (whole,), number)
    if exists(f"{directory}/dm"):
        return _dm_layer(dev, directory)
    if directory.name.startswith("md"):
        below = _md_members(directory)
    else:
        below = tuple(lower for _, lower in linked_devices(directory / "slaves"))
    if re.fullmatch(r"drbd\d+", directory.name):
        return DeviceLayer(dev, directory.name, directory, LayerKind.REPLICA, below)
    if below:
        return DeviceLayer(dev, directory.name, directory, LayerKind.USE, below)
    if exists(f"{directory}/device"):
        return DeviceLayer(dev, directory.name, directory, LayerKind.DISK)
    return _virtual_layer(root, dev, directory)


def layer_made_by_open(root: Path, dev: DevNum) -> DeviceLayer | None:
    """Return the device that the first open of this number will create.

    Returns None if it exists already, or if no driver creates it.

    It has no storage yet. Any other missing device stays unknown, because the open may load a driver that finds a LUN.
    Raises Unreadable.
    """
    if dev.major not in _MADE_BY_OPEN or device_dir(root, dev) is not None:
        return None
    return DeviceLayer(
        dev, f"{_MADE_BY_OPEN[dev.major]}{dev.minor}", root / "sys/dev/block" / str(dev), LayerKind.EMPTY
    )


def is_multipath_path(layer: DeviceLayer) -> bool:
    """Return True if a multipath map holds this device. Raises Unreadable."""
    for name in children(f"{layer.directory}/holders"):
        uuid = read_text(f"{layer.directory}/holders/{name}/dm/uuid") or ""
        if names.is_multipath(uuid) or names.lvm_uuid(uuid):  # a disk of a group may have hundreds of holders
            return names.is_multipath(uuid)
    return False


def multipath_maps(directory: Path) -> set[str]:
    """Return the kernel names of the multipath maps that a disk is a path of. Raises Unreadable."""
    holders = directory / "holders"
    return {name for name in children(holders) if names.is_multipath(read_text(holders / name / "dm/uuid") or "")}


def holders(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and uuid of each map that holds a device.

    Both are empty for another holder. Raises Unreadable.
    """
    for each in children(f"{directory}/holders"):
        holder = f"{directory}/holders/{each}"
        try:
            name, uuid = read_text(f"{holder}/dm/name"), read_text(f"{holder}/dm/uuid")
        except Unreadable:
            continue  # EINVAL: the map is being removed (dm_attr_show, drivers/md/dm-sysfs.c)
        if uuid is not None or not each.startswith("dm-"):
            yield name or "", uuid or ""


def carries_paths(uuid: str) -> bool:
    """Return True for the uuid of a multipath map, or of a piece of one."""
    part = names.kpartx_part(uuid)
    return names.is_multipath(part[1] if part else uuid)


def slaves(directory: Path) -> dict[str, DevNum | None]:
    """Return the devices below a map, by name.

    The map keeps the link of one that is gone (None), until it gets another table.

    Raises Unreadable.
    """
    return {name: read_dev(f"{directory}/slaves/{name}") for name in children(f"{directory}/slaves")}


def _md_members(array: Path) -> tuple[DevNum, ...]:
    """Return the members of an md array that still exist.

    An array goes on without a vanished disk, and lists it until somebody removes the member.
    """
    linked = slaves(array)
    remaining = tuple(filter(None, linked.values()))
    if linked and not remaining:
        raise NoMembers(f"{escape(os.fsencode(max(linked)))} in {array.name}/slaves went away")
    return remaining


def _dm_layer(dev: DevNum, directory: Path) -> DeviceLayer:
    linked = slaves(directory)
    below = tuple(lower for lower in linked.values() if lower is not None)
    dm_name = read_text(f"{directory}/dm/name") or ""
    uuid = read_text(f"{directory}/dm/uuid") or ""
    kind, number = LayerKind.USE, 0
    if not below and names.is_multipath(uuid):
        kind = LayerKind.UNKNOWN  # all of its paths are gone, and what waits in it is for the LUN that they led to
    elif not below:
        kind = LayerKind.EMPTY  # no table yet, or only error and zero targets
    elif names.lvm_uuid(uuid):
        kind = LayerKind.LV
    elif names.is_multipath(uuid):
        kind = LayerKind.MULTIPATH
    elif part := names.kpartx_part(uuid):
        kind, number = LayerKind.PIECE, part[0]
    gone = () if names.is_multipath(uuid) else tuple(name for name, lower in linked.items() if lower is None)
    return DeviceLayer(dev, directory.name, directory, kind, below, number, dm_name, uuid, gone)


def _virtual_layer(root: Path, dev: DevNum, directory: Path) -> DeviceLayer:
    name = directory.name

    def layer(kind: LayerKind, *below: DevNum) -> DeviceLayer:
        return DeviceLayer(dev, name, directory, kind, below)

    if re.fullmatch(r"loop\d+", name):
        if not (directory / "loop").exists():
            return layer(LayerKind.EMPTY)
        try:
            backing = _LOOP_CALLS.call((root, dev), partial(loop_backing, root, dev, directory))
        except TimeoutError:
            raise NoAnswerYet(f"the filesystem below {name} {NOT_YET}") from None
        return layer(LayerKind.USE, backing) if backing else layer(LayerKind.EMPTY)
    if re.fullmatch(r"zram\d+", name):
        if not read_int(f"{directory}/size"):
            # Who gives it a backing device now may wait for our answer, and locks that file.
            return layer(LayerKind.EMPTY)
        path = _path_attribute(read_bytes(f"{directory}/backing_dev"))  # drivers/block/zram: "none" or a path
        if path in (b"", b"none"):
            return layer(LayerKind.EMPTY)
        lower = _block_node(root, path)
        return layer(LayerKind.USE, lower) if lower else layer(LayerKind.EMPTY)
    if re.fullmatch(r"(ram|nullb|pmem)\d+", name) or (directory / "md").exists():
        return layer(LayerKind.EMPTY)  # memory of this node; an md array without members
    if re.fullmatch(r"(zd|zloop)\d+", name):
        # A volume of a ZFS pool, which this node alone has imported; files of a directory.
        return layer(LayerKind.EMPTY)
    if re.fullmatch(r"nbd\d+", name):  # without a pid it is not connected (drivers/block/nbd.c)
        return layer(LayerKind.REMOTE if (directory / "pid").exists() else LayerKind.EMPTY)
    if re.fullmatch(r"ublkb\d+", name):
        return layer(LayerKind.REMOTE)
    if name.startswith("nvme"):
        return layer(LayerKind.DISK)  # a multipath head lies below devices/virtual/nvme-subsystem
    return layer(LayerKind.UNKNOWN)


def loop_backing(root: Path, dev: DevNum, directory: Path) -> DevNum | None:
    """Return the block device that a loop device maps; None for a regular file or nothing.

    The text in ``loop/backing_file`` is a path in whatever mount namespace, and may name another file here. So the
    kernel is asked (LOOP_GET_STATUS64, ``lo_rdevice``: drivers/block/loop.c), unless the file here fits. That takes an
    open, and ``losetup -d`` detaches nothing while it lasts. Raises Unreadable if neither gives an answer.
    """
    path = _path_attribute(read_bytes(f"{directory}/loop/backing_file"))
    if not path or _is_backing_image(root, path, directory):
        return None
    try:
        with DiskAccess(root=root).opened(dev) as loop:  # answered by the driver: no disk is read
            info = bytearray(_LOOP_INFO64.size)
            loop.ioctl(LOOP_GET_STATUS64, info)
            rdevice: int = _LOOP_INFO64.unpack(info)[2]
            return DevNum(os.major(rdevice), os.minor(rdevice)) if rdevice else None
    except OSError:
        return _block_node(root, path)


def _is_backing_image(root: Path, path: bytes, directory: Path) -> bool:
    """Return True if the path leads to a regular file of exactly the loop device's size.

    See get_size in loop.c.
    """
    try:
        file = Path(nodes.below_root(root, path)).stat()
    except (OSError, ValueError):
        return False
    sectors = (file.st_size - (read_int(f"{directory}/loop/offset") or 0)) // 512
    return stat.S_ISREG(file.st_mode) and 0 < sectors == read_int(f"{directory}/size")


def _path_attribute(data: bytes | None) -> bytes:
    """Return the path in an attribute, without the newline that the kernel adds."""
    return (data or b"").removesuffix(b"\n")


def _block_node(root: Path, path: bytes) -> DevNum | None:
    """Return the device that a node stands for; None for any other file. Raises Unreadable."""
    try:
        return nodes.number_of(cached_stat(nodes.below_root(root, path)))
    except (OSError, ValueError) as error:
        raise Unreadable(f"cannot tell what backs it: {escape(path)}: {error.__class__.__name__}") from error
