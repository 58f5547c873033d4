# SPDX-License-Identifier: GPL-2.0-or-later
"""One disk as vetoes look at it: blocks past the page cache, and what the target says about reservations.

SG_IO and not IOC_PR_READ_RESERVATION, which newer kernels have: that one does not say who is registered, and 6.12 has
not got it. CAP_SYS_RAWIO lets the command through on a descriptor that is open for reading
(scsi_cmd_allowed, drivers/scsi/scsi_ioctl.c).
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from enforcer.model.resource import DevNum
from enforcer.storage import nvme_commands
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.initiators import of_host
from enforcer.storage.paths import readable
from enforcer.storage.vetoes.reservation import THIS_NODE, PersistentReserveIn, Registrant, answer_to

COMMAND_MS: Final = 30_000  # as for the kernel's own commands: a time-out starts the error handling of the adapter
ANSWER_BYTES: Final = 8192
TRIES: Final = 3  # a unit attention is told once to each initiator, whatever it asks

_SG_IO = 0x2285  # include/scsi/sg.h
_TO_DEVICE, _FROM_DEVICE = -2, -3  # SG_DXFER_TO_DEV, SG_DXFER_FROM_DEV
_ILLEGAL_REQUEST, _UNIT_ATTENTION = 5, 6
TASK_ABORTED = 0x40
NO_SCSI = frozenset({errno.ENOTTY, errno.EINVAL, errno.EOPNOTSUPP})


class Medium(Protocol):
    """What the readers of marks need of a disk."""

    def read(self, offset: int, length: int) -> bytes:
        """Fewer bytes than ``length`` only at the end. Raises OSError."""

    def reserve_in(self, action: PersistentReserveIn) -> bytes | None:
        """None if the device takes no such command. Raises OSError."""


class Disk:
    """A block device, open for reading."""

    def __init__(self, disk: OpenDisk) -> None:
        self._disk = disk

    def read(self, offset: int, length: int) -> bytes:
        """Past the page cache."""
        return self._disk.read(offset, length)

    def reserve_in(self, action: PersistentReserveIn) -> bytes | None:
        """PERSISTENT RESERVE IN through SG_IO, at most TRIES times COMMAND_MS. NVMe answers in the same form."""
        for _ in range(TRIES):
            try:
                status, sense, data = self._command(bytes((0x5E, action, 0, 0, 0, 0, 0)))
            except OSError as error:
                if error.errno in NO_SCSI:
                    return self._of_nvme(action)
                raise
            if not status:
                return data
            if sense == _ILLEGAL_REQUEST:
                return None
            if sense != _UNIT_ATTENTION:
                break
        raise OSError(errno.EIO, f"PERSISTENT RESERVE IN failed with status {status:#x}")

    def _of_nvme(self, action: PersistentReserveIn) -> bytes | None:
        namespace = nvme_commands.namespace(self._disk)
        # A drive without reservations would count the report among its errors.
        status = namespace.status() if namespace is not None and namespace.capabilities() else None
        if namespace is None or status is None:
            return None
        own = namespace.host_identifier() if action is PersistentReserveIn.READ_FULL_STATUS else None
        hosts = [
            Registrant(h.key, h.holds, THIS_NODE if h.identifier == own else of_host(h.identifier))
            for h in status.hosts
        ]
        return answer_to(action, status.type, hosts)

    def _command(self, cdb: bytes) -> tuple[int, int, bytes]:
        return data_in(self._disk, cdb + ANSWER_BYTES.to_bytes(2, "big") + b"\0", ANSWER_BYTES, COMMAND_MS)


def data_in(disk: OpenDisk, cdb: bytes, length: int, timeout_ms: int) -> tuple[int, int, bytes]:
    """Send a SCSI command that reads. Returns its status, its sense key and its data. Raises OSError."""
    return command(disk, cdb, bytes(length), timeout_ms, sends=False)


def command(disk: OpenDisk, cdb: bytes, data: bytes, timeout_ms: int, *, sends: bool) -> tuple[int, int, bytes]:
    """Send any command. It ``sends`` the data, or reads as many bytes.

    A read is repeated if another node's reset has aborted it. The kernel does that only for its own commands.
    """
    for _ in range(TRIES):
        status, sense, answer = _once(disk, cdb, data, timeout_ms, sends=sends)
        if sends or status != TASK_ABORTED:
            break
    return status, sense, answer


def _once(disk: OpenDisk, cdb: bytes, data: bytes, timeout_ms: int, *, sends: bool) -> tuple[int, int, bytes]:
    length, block = len(data), (ctypes.c_ubyte * len(cdb)).from_buffer_copy(cdb)
    answer, sense = (ctypes.c_ubyte * length).from_buffer_copy(data), (ctypes.c_ubyte * 64)()
    header = SgIo(ord("S"), _TO_DEVICE if sends else _FROM_DEVICE, len(cdb), 64, 0, length)
    header.dxferp, header.cmdp, header.sbp = map(ctypes.addressof, (answer, block, sense))
    header.timeout = timeout_ms
    disk.ioctl(_SG_IO, header)
    status = header.status or header.host_status or header.driver_status & 0x7
    return status, sense_key(bytes(sense[: header.sb_len_wr])), bytes(answer)[: length - header.resid]


@contextmanager
def opened(disks: DiskAccess, dev: DevNum) -> Iterator[Disk]:
    """The disk with this number. Raises OSError."""
    with readable(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        yield Disk(disk)


def sense_key(sense: bytes) -> int:
    """The sense key in fixed (70h, 71h) or descriptor format (72h, 73h), SPC-4 4.5; 0 if there is none."""
    if len(sense) < 3:
        return 0
    return (sense[1] if sense[0] & 0x7F in (0x72, 0x73) else sense[2]) & 0xF


class SgIo(ctypes.Structure):
    """struct sg_io_hdr, include/scsi/sg.h."""

    _fields_ = [
        ("interface_id", ctypes.c_int),
        ("dxfer_direction", ctypes.c_int),
        ("cmd_len", ctypes.c_ubyte),
        ("mx_sb_len", ctypes.c_ubyte),
        ("iovec_count", ctypes.c_ushort),
        ("dxfer_len", ctypes.c_uint),
        ("dxferp", ctypes.c_void_p),
        ("cmdp", ctypes.c_void_p),
        ("sbp", ctypes.c_void_p),
        ("timeout", ctypes.c_uint),
        ("flags", ctypes.c_uint),
        ("pack_id", ctypes.c_int),
        ("usr_ptr", ctypes.c_void_p),
        ("status", ctypes.c_ubyte),
        ("masked_status", ctypes.c_ubyte),
        ("msg_status", ctypes.c_ubyte),
        ("sb_len_wr", ctypes.c_ubyte),
        ("host_status", ctypes.c_ushort),
        ("driver_status", ctypes.c_ushort),
        ("resid", ctypes.c_int),
        ("duration", ctypes.c_uint),
        ("info", ctypes.c_uint),
    ]
