# SPDX-License-Identifier: GPL-2.0-or-later
"""Devices that stand on a filesystem or on another device: partitions, maps, arrays, loop devices."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.sysfs import Unreadable, children, device_dir, linked_devices, read_bytes, read_dev, read_text
from enforcer.storage.timed_calls import TimedCalls
from enforcer.util.escape import for_terminal

_LOOP_INFO = struct.Struct("=QQQ")  # lo_device, lo_inode, lo_rdevice: include/uapi/linux/loop.h
_LOOP_INFO_BYTES = 232
_TIMEOUT_S = 1.0


@dataclass(frozen=True, slots=True)
class LoopDevice:
    """A loop device that is set up."""

    name: str
    dev: DevNum
    file: bytes  # as the kernel shows its path
    filesystem: DevNum | None  # that the file lies on, None if the driver did not say in time
    device: DevNum | None  # that it maps, if the file is a block device


def device_name(root: Path, dev: DevNum) -> str:
    """Return a name such as ``dm-0 (vg-lv)`` or ``sdb1``, or the number if there is no such device."""
    try:
        directory = device_dir(root, dev)
        map_name = read_text(directory / "dm/name") if directory else None
    except Unreadable:
        return str(dev)
    if directory is None:
        return str(dev)
    return f"{directory.name} ({for_terminal(map_name)})" if map_name else for_terminal(directory.name)


def above(root: Path, dev: DevNum) -> Iterator[DevNum]:
    """Partitions and holders of a device, the nearest only."""
    with contextlib.suppress(Unreadable):
        directory = device_dir(root, dev)
        if directory is None:
            return
        yield from (number for _, number in linked_devices(directory / "holders", allow_gone=True))
        for name in children(directory):
            if name.startswith(directory.name) and (directory / name / "partition").exists():
                number = read_dev(directory / name)
                if number is not None:
                    yield number


def loops(root: Path, may_ask: Callable[[bytes], bool]) -> tuple[LoopDevice, ...]:
    """All loop devices that are set up.

    The driver asks the file's filesystem before it answers (loop_get_status in drivers/block/loop.c). ``may_ask`` says
    of the file's path whether that is safe. Even then the answer is not waited for long.
    """
    found, in_time = [], TimedCalls(_TIMEOUT_S)
    for name in _names(root / "sys/block"):
        try:
            file = (read_bytes(root / "sys/block" / name / "loop/backing_file") or b"").removesuffix(b"\n")
            dev = read_dev(root / "sys/block" / name)
        except Unreadable:
            continue
        if not file or dev is None:
            continue
        filesystem = device = None
        if may_ask(file):
            with contextlib.suppress(OSError, TimeoutError):
                # mypy cannot infer a lambda that has a default argument
                # mypy infers no type for a lambda with a default
                filesystem, device = in_time.call(dev, lambda dev=dev: _backing(root, dev))  # type: ignore[misc]  # a lambda
        found.append(LoopDevice(name, dev, file, filesystem, device))
    return tuple(found)


def closure(start: Collection[DevNum], step: Callable[[DevNum], Iterator[DevNum]]) -> frozenset[DevNum]:
    """Return ``start``, and all that is reached from it."""
    found, todo = set(start), list(start)
    while todo:
        for dev in step(todo.pop()):
            if dev not in found:
                found.add(dev)
                todo.append(dev)
    return frozenset(found)


def _names(directory: Path) -> tuple[str, ...]:
    try:
        return tuple(name for name in children(directory) if name.startswith("loop"))
    except Unreadable:
        return ()


def _backing(root: Path, dev: DevNum) -> tuple[DevNum, DevNum | None]:
    """The filesystem that holds the file of a loop device, and the block device that it is. Raises OSError."""
    from enforcer.storage.disk_access import DiskAccess  # only for loop devices: it takes its time to load
    from enforcer.storage.identity.stack import LOOP_GET_STATUS64

    with DiskAccess(root=root).opened(dev) as loop:
        info = bytearray(_LOOP_INFO_BYTES)
        loop.ioctl(LOOP_GET_STATUS64, info)
    filesystem, _, device = _LOOP_INFO.unpack_from(info)
    return _number(filesystem), _number(device) if device else None


def _number(dev: int) -> DevNum:
    return DevNum(os.major(dev), os.minor(dev))
