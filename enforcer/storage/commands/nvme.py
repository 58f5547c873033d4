# SPDX-License-Identifier: GPL-2.0-or-later
"""NVMe commands by passthrough, and the reservation report (NVM Express Base Specification 2.0, 7.5).

The ioctls of the block layer will not do: they read reservations only since Linux 6.19, and cannot replace a key.
A command that times out makes the driver reset its controller. So each gets the driver's own time limit.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import struct
from typing import NamedTuple

from enforcer.storage.commands import sending
from enforcer.storage.disk_access import OpenDisk

IOCTL_ID, IOCTL_ADMIN, IOCTL_IO = 0x4E40, 0xC0484E41, 0xC0484E43  # include/uapi/linux/nvme_ioctl.h
IDENTIFY, GET_FEATURES, REPORT, FORMAT = 0x06, 0x0A, 0x0E, 0x80
SPC_TYPES = {0: 0, 1: 1, 2: 3, 3: 5, 4: 6, 5: 7, 6: 8}  # NVMe's number of a reservation type -> SCSI's
_HOST_IDENTIFIER = 0x81
_CONFLICT = 0x83
_OF_CONTROLLER, _FNA, _FORMATS_ALL, _ERASES_ALL = 1, 524, 0x01, 0x02  # Identify Controller
_SECURE_ERASE = 0x7 << 9  # in dword 10 of Format NVM
_NO_NVME = frozenset({errno.ENOTTY, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS})
_PAGE = 4096


class Passthrough(ctypes.Structure):
    """struct nvme_passthru_cmd."""

    _fields_ = [
        ("opcode", ctypes.c_uint8),
        ("flags", ctypes.c_uint8),
        ("reserved", ctypes.c_uint16),
        ("nsid", ctypes.c_uint32),
        ("cdw2_3", ctypes.c_uint64),
        ("metadata", ctypes.c_uint64),
        ("addr", ctypes.c_uint64),
        ("metadata_len", ctypes.c_uint32),
        ("data_len", ctypes.c_uint32),
        ("cdw", ctypes.c_uint32 * 6),  # 10 to 15
        ("timeout_ms", ctypes.c_uint32),
        ("result", ctypes.c_uint32),
    ]


class NvmeRegistrant(NamedTuple):
    """One registrant."""

    key: int
    holds: bool
    identifier: bytes


class NvmeReservationStatus(NamedTuple):
    """A reservation report. ``type``: SCSI's number, 0 without a reservation."""

    type: int
    persists: bool
    hosts: tuple[NvmeRegistrant, ...]


class NvmeNamespace:
    """An open namespace. All methods raise OSError."""

    def __init__(self, disk: OpenDisk, number: int) -> None:
        self._disk, self._number = disk, number

    def send(self, opcode: int, cdw10: int, data: bytes, *, repeatable: bool) -> int:
        """Send an I/O command with data.

        Returns 0, or the status of a conflict. Raises ENOTSUP if the command is not known.
        """
        done = self._command(IOCTL_IO, opcode, self._number, (cdw10, 0), data, repeatable=repeatable)
        return _CONFLICT if done is None else 0

    def status(self) -> NvmeReservationStatus | None:
        """Read the reservation report; None if the namespace does not support reservations."""
        for extended in (True, False):  # a controller with identifiers of 64 bits refuses the extended form
            with contextlib.suppress(sending.Unsupported):
                data = self._report(_PAGE, extended)
                while (needed := report_bytes(data, extended=extended)) > len(data):
                    data = self._report(-(-needed // _PAGE) * _PAGE, extended)
                return parse_report(data, extended=extended)
        return None

    def capabilities(self) -> int:
        """Read the field RESCAP of Identify Namespace."""
        return self._read(IOCTL_ADMIN, IDENTIFY, self._number, (0, 0), _PAGE)[31]

    def formats_all(self, cdw10: int) -> bool:
        """Return True if the controller applies such a format to all namespaces, whichever it names."""
        scope = self._read(IOCTL_ADMIN, IDENTIFY, 0, (_OF_CONTROLLER, 0), _PAGE)[_FNA]
        return bool(scope & _FORMATS_ALL or (scope & _ERASES_ALL and cdw10 & _SECURE_ERASE))

    def host_identifier(self) -> bytes:
        """Read the identifier under which this path registers; empty if it is not reported."""
        for extended, size in ((1, 16), (0, 8)):
            with contextlib.suppress(sending.Unsupported):
                return self._read(IOCTL_ADMIN, GET_FEATURES, 0, (_HOST_IDENTIFIER, extended), size)
        return b""

    def _report(self, size: int, extended: bool) -> bytes:
        return self._read(IOCTL_IO, REPORT, self._number, (size // 4 - 1, extended), size)

    def _read(self, request: int, opcode: int, nsid: int, words: tuple[int, int], size: int) -> bytes:
        if (data := self._command(request, opcode, nsid, words, bytes(size), repeatable=True)) is None:
            raise OSError(errno.EIO, "a reservation refuses the command")
        return data

    def _command(
        self, request: int, opcode: int, nsid: int, words: tuple[int, int], data: bytes, *, repeatable: bool
    ) -> bytes | None:
        buffer = ctypes.create_string_buffer(data, len(data))
        command = Passthrough(opcode=opcode, nsid=nsid, addr=ctypes.addressof(buffer), data_len=len(data))
        command.cdw[0], command.cdw[1] = words
        return sending.nvme(self._disk, request, command, buffer, repeatable=repeatable)


def namespace_of(disk: OpenDisk) -> NvmeNamespace | None:
    """Return the NVMe namespace of an open disk; None if it is none. Raises OSError."""
    try:
        number = int(sending.ioctl(disk, IOCTL_ID))
    except OSError as error:
        if error.errno in _NO_NVME:
            return None
        raise
    return NvmeNamespace(disk, number) if number > 0 else None


def report_bytes(data: bytes, *, extended: bool) -> int:
    """Return the length of the report that begins with ``data``.

    Its header is as long as one entry.
    """
    return (64 if extended else 24) * (1 + int.from_bytes(data[5:7], "little"))


def parse_report(data: bytes, *, extended: bool) -> NvmeReservationStatus:
    """Parse a reservation report. Raises OSError if it is cut short, or has an unknown type."""
    end, step = report_bytes(data, extended=extended), 64 if extended else 24
    if len(data) < end or data[4] not in SPC_TYPES:
        raise OSError(errno.EPROTO, "the reservation report cannot be read")
    hosts = []
    for at in range(step, end, step):
        if extended:
            flags, key, identifier = struct.unpack_from("<2xB5xQ16s", data, at)
        else:
            flags, identifier, key = struct.unpack_from("<2xB5x8sQ", data, at)
        hosts.append(NvmeRegistrant(key, bool(flags & 1), identifier))
    return NvmeReservationStatus(SPC_TYPES[data[4]], bool(data[9] & 1), tuple(hosts))
