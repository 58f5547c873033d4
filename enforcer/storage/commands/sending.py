# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends one command by one path, and turns its answer into a result or an error.

Not for an event loop.

Each function raises StorageNotReady, PathInaccessible or NoPath if the command may be sent again, later or by another
path. It raises OSError with ENOTSUP for a command that the storage does not know, and with EIO for one that has failed.
"""

from __future__ import annotations

import ctypes
import errno
from collections.abc import Callable
from typing import Any

from enforcer.storage.commands.answers import Cancelled, CommandAnswer, CommandOutcome, NvmeAnswer, ScsiAnswer, classify
from enforcer.storage.commands.transient_errors import PathInaccessible, StorageNotReady
from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.paths import NoPath

COMMAND_MS = 30_000  # as for the kernel's own commands: a time-out starts the error handling of the whole adapter
TRIES = 8  # each unit attention is reported once, and several may wait
NO_PASSTHROUGH_ERRNOS = frozenset({errno.ENOTTY, errno.EINVAL, errno.EOPNOTSUPP})  # by a driver without such commands
_SG_IO = 0x2285  # include/scsi/sg.h
_TO_DEVICE, _FROM_DEVICE = -2, -3  # SG_DXFER_TO_DEV, SG_DXFER_FROM_DEV


class Unsupported(OSError):
    """The storage itself has answered that it does not know the command, or one of its fields."""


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


def scsi_in(disk: OpenDisk, cdb: bytes, length: int) -> bytes | None:
    """Send a SCSI command that reads up to ``length`` bytes, and changes nothing.

    Returns None for a reservation conflict.
    """
    return _send_and_classify(lambda: exchange(disk, cdb, bytes(length), COMMAND_MS, sends=False), repeatable=True)


def scsi_out(disk: OpenDisk, cdb: bytes, data: bytes = b"", *, repeatable: bool) -> bool:
    """Send a SCSI command with this data.

    Returns False for a reservation conflict. For ``repeatable``, see ``classify``.
    """
    return (
        _send_and_classify(lambda: exchange(disk, cdb, data, COMMAND_MS, sends=True), repeatable=repeatable) is not None
    )


def nvme(disk: OpenDisk, request: int, command: Any, buffer: ctypes.Array[Any], *, repeatable: bool) -> bytes | None:
    """Send an NVMe command that points to ``buffer``, and return the buffer's contents.

    Returns None for a conflict.
    """
    return _send_and_classify(
        lambda: (NvmeAnswer(int(ioctl(disk, request, command))), bytes(buffer)), repeatable=repeatable
    )


def ioctl(disk: OpenDisk, request: int, argument: Any = 0) -> Any:
    """Call the driver of a disk.

    Raises StorageNotReady if it has sent nothing for lack of a path, and what the ioctl raises.

    An NVMe namespace without a live controller gives EAGAIN for every ioctl, also for SG_IO and for its own id
    (nvme_ns_head_ioctl, drivers/nvme/host/ioctl.c). So does a SCSI disk whose adapter recovers from an error.
    """
    try:
        return disk.ioctl(request, argument)
    except BlockingIOError as error:
        raise StorageNotReady(errno.EAGAIN, "it has no live path") from error


def exchange(disk: OpenDisk, cdb: bytes, data: bytes, timeout_ms: int, *, sends: bool) -> tuple[ScsiAnswer, bytes]:
    """Send a SCSI command once.

    It ``sends`` the data, or reads as many bytes. Raises what ``ioctl`` raises.
    """
    length, block = len(data), (ctypes.c_ubyte * len(cdb)).from_buffer_copy(cdb)
    answer, sense = (ctypes.c_ubyte * length).from_buffer_copy(data), (ctypes.c_ubyte * 64)()
    header = SgIo(ord("S"), _TO_DEVICE if sends else _FROM_DEVICE, len(cdb), 64, 0, length)
    header.dxferp, header.cmdp, header.sbp = map(ctypes.addressof, (answer, block, sense))
    header.timeout = timeout_ms
    ioctl(disk, _SG_IO, header)
    scsi_answer = ScsiAnswer(header.status, bytes(sense[: header.sb_len_wr]), header.host_status)
    return scsi_answer, bytes(answer)[: length - header.resid]


def _send_and_classify(send: Callable[[], tuple[CommandAnswer, bytes]], *, repeatable: bool) -> bytes | None:
    for _ in range(TRIES):
        try:
            answer, data = send()
        except InterruptedError:
            answer, data = Cancelled(), b""
        meaning = classify(answer, repeatable=repeatable)
        if not meaning.retry_at_once:
            break
    match meaning.outcome:
        case CommandOutcome.DONE:
            return data
        case CommandOutcome.CONFLICT:
            return None
        case CommandOutcome.UNSUPPORTED:
            raise Unsupported(errno.ENOTSUP, meaning.message)
        case CommandOutcome.TRY_AGAIN:
            number = errno.EINPROGRESS if meaning.in_transition else errno.EAGAIN
            raise NoPath("it", queues=True) if meaning.link_down else StorageNotReady(number, meaning.message)
        case CommandOutcome.TRY_ANOTHER_PATH:
            raise NoPath("it", queues=False) if meaning.link_down else PathInaccessible(errno.EAGAIN, meaning.message)
        case CommandOutcome.FAILED:
            raise OSError(errno.EIO, meaning.message)
