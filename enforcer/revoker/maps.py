# SPDX-License-Identifier: GPL-2.0-or-later
"""Cuts a multipath map by giving it a table that fails all I/O.

It is not enough to delete its paths: the map would queue writes, and send them through the next path that it gets.
The kernel changes the table only when no request is on a path any more (__dm_suspend(), drivers/md/dm.c). So the
live error table is the proof, whatever the counts of requests in flight say.
"""

from __future__ import annotations

import errno
import struct

from enforcer.node.removals import Kind
from enforcer.revoker.controls import Controls, text_of

#: In ``event_nr`` of a table load, which the kernel ignores. The gate passes an error table with it unasked
#: (CUT_MARK in bpf/places.h).
MARK = 0x21747563
#: include/uapi/linux/dm-ioctl.h. DM_DEV_SUSPEND without the flag to suspend makes the loaded table live.
RESUME, LOAD, STATUS = 0xC138FD06, 0xC138FD09, 0xC138FD0C
HEADER = struct.Struct("=3I3Ii3IQ128s129s7x")
TARGET = struct.Struct("=QQiI16s")
_AT_ONCE = 1 << 10 | 1 << 11  # neither freeze the filesystem nor send what is queued
_BUFFER_FULL = 1 << 8
_ERROR = b"error".ljust(16, b"\0")


class MultipathMap:
    """A multipath map as a ``Way``.

    It is found by its uuid, because another map may get its number.
    """

    kind = Kind.TABLE

    def __init__(self, name: str, controls: Controls) -> None:
        self.name, self._controls = name, controls
        self._uuid = ""
        self._find_uuid()

    def _find_uuid(self) -> str:
        if not self._uuid:
            uuid = text_of(self._controls.root / "sys/block" / self.name / "dm/uuid") or ""
            self._uuid = uuid if uuid.startswith("mpath-") else ""
        return self._uuid

    def addresses(self) -> list[str]:
        return [self._uuid] if self._find_uuid() else []

    def sever(self) -> bool:
        if sectors := self._live_sectors():
            # Its size stays, so that its users get I/O errors and not the end of the disk.
            self._send(LOAD, TARGET.pack(0, sectors, 0, 0, _ERROR) + bytes(8), targets=1, event=MARK)
            self._send(RESUME, flags=_AT_ONCE)
        return not self._live_sectors()

    def back(self, *, noted: bool) -> bool:
        return not noted

    def close(self) -> None:
        """Do nothing, because no file is open."""

    def _live_sectors(self) -> int:
        """Return the size of its table, or 0 if it is gone, has no table, or has the error table."""
        if not self._find_uuid():
            return 0
        size = 1 << 12
        try:
            while (fields := HEADER.unpack_from(answer := self._send(STATUS, bytes(size))))[7] & _BUFFER_FULL:
                size *= 8
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return 0
        if not fields[5]:
            return 0
        _, sectors, _, _, target = TARGET.unpack_from(answer, HEADER.size)
        return 0 if fields[5] == 1 and target.partition(b"\0")[0] == b"error" else int(sectors)

    def _send(self, command: int, data: bytes = b"", *, targets: int = 0, flags: int = 0, event: int = 0) -> bytearray:
        size, uuid = HEADER.size + len(data), self._uuid.encode()
        request = bytearray(HEADER.pack(4, 0, 0, size, HEADER.size, targets, 0, flags, event, 0, 0, b"", uuid) + data)
        self._controls.mapper(command, request)
        return request
