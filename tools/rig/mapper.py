# SPDX-License-Identifier: GPL-2.0-or-later
"""Device-mapper, for maps of one target (include/uapi/linux/dm-ioctl.h)."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterable
from typing import Any, NamedTuple

from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.filesystems.superblocks import decode_dev

_HEADER = struct.Struct("=3I3Ii3IQ128s129s7x")  # struct dm_ioctl
_SPEC = struct.Struct("=QQiI16s")  # struct dm_target_spec
_TABLE = 1 << 4  # DM_STATUS_TABLE_FLAG
_INACTIVE = 1 << 12  # DM_QUERY_INACTIVE_TABLE_FLAG
_MULTIPATH_SECTORS = 32768


class Linear(NamedTuple):
    """The sectors of a map on the device below."""

    start: int
    size: int
    below: DevNum = DevNum(8, 0)


class Mapper(OpenDisk):
    """The control node. A map exists if one of the dictionaries has it. No map has an inactive table."""

    def __init__(self) -> None:
        super().__init__(-1)
        self.names: dict[DevNum, tuple[str, str]] = {}  # name and uuid
        self.linear: dict[DevNum, Linear] = {}
        self.multipath: dict[DevNum, list[DevNum]] = {}  # the paths
        self.others: dict[DevNum, str] = {}  # the type of any other target
        self.opens: dict[DevNum, int] = {}
        self.failed: set[DevNum] = set()  # paths that their map has given up
        self.queues = False  # a map without a path holds I/O back
        self.takes_tables = False  # the daemon's own loads succeed
        self._loaded: dict[DevNum, dmtable.DmTarget] = {}

    def remove(self, dev: DevNum) -> None:
        for maps in (self.names, self.linear, self.multipath, self.others, self.opens):
            maps.pop(dev, None)

    def ioctl(self, request: int, argument: Any = 0) -> Any:
        if self.takes_tables and request in (dmtable.DM_TABLE_LOAD, dmtable.DM_DEV_SUSPEND):
            return self._replace(request, bytes(argument))
        flags, _, _, number = _HEADER.unpack_from(argument)[7:11]
        dev = decode_dev(number)
        if not (dev in self.names or dev in self.linear or dev in self.multipath or dev in self.opens):
            raise OSError(errno.ENXIO, os.strerror(errno.ENXIO))
        live = request == dmtable.DM_TABLE_STATUS and not flags & _INACTIVE
        target = self._target(dev, table=bool(flags & _TABLE)) if live else b""
        name, uuid = self.names.get(dev, ("", ""))
        answer = _message(dev, target, name, uuid, self.opens.get(dev, 0))
        argument[: len(answer)] = answer
        return 0

    def _replace(self, request: int, argument: bytes) -> int:
        """Load a linear table or an error table, or make it live. The map is named by its uuid."""
        uuid = _HEADER.unpack_from(argument)[12].rstrip(b"\0").decode()
        (dev,) = (dev for dev, names in self.names.items() if names[1] == uuid)
        if request == dmtable.DM_TABLE_LOAD:
            (self._loaded[dev],) = dmtable.parse(argument).targets
        elif (target := self._loaded.pop(dev)).type == "linear":
            below, start = target.params.decode().split()
            self.others.pop(dev, None)
            self.linear[dev] = Linear(int(start), target.length, DevNum.parse(below))
        else:
            self.others[dev] = target.type
        return 0

    def _target(self, dev: DevNum, *, table: bool) -> bytes:
        if dev in self.multipath:
            paths = self.multipath[dev]
            states = (f"{path} {'F' if path in self.failed else 'A'} 0" for path in paths)
            return _multipath(paths, queues=self.queues) if table else _multipath(states)
        if dev in self.others:
            return _spec(_MULTIPATH_SECTORS, self.others[dev].encode(), "")
        return _linear(self.linear[dev]) if dev in self.linear else b""


def table_load(dev: DevNum, table: Linear | list[DevNum]) -> bytes:
    """The argument of DM_TABLE_LOAD, as a caller has it in its memory. A list has the paths of a multipath map."""
    return _message(dev, _linear(table) if isinstance(table, Linear) else _multipath(table))


def _multipath(paths: Iterable[object], *, queues: bool = False) -> bytes:
    return _spec(_MULTIPATH_SECTORS, b"multipath", "1 queue_if_no_path " * queues + " ".join(map(str, paths)))


def _linear(table: Linear) -> bytes:
    return _spec(table.size, b"linear", f"{table.below} {table.start}")


def _spec(size: int, kind: bytes, params: str) -> bytes:
    return _SPEC.pack(0, size, 0, 0, kind) + params.encode() + b"\0"


def _message(dev: DevNum, target: bytes, name: str = "", uuid: str = "", opens: int = 0) -> bytes:
    counts = _HEADER.size + len(target), _HEADER.size, bool(target), opens
    return _HEADER.pack(4, 0, 0, *counts, 0, 0, 0, os.makedev(*dev), name.encode(), uuid.encode()) + target
