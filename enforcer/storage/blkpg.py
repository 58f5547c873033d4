# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the partition change that a caller of BLKPG requests from its memory.

BLKPG tells the kernel where a partition lies, whatever the table on the disk says (include/uapi/linux/blkpg.h).
Partitioning tools, partx and resizepart use it. The caller can change its memory after we have read it, as with a
device-mapper table.
"""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

_ARGUMENT = struct.Struct("=iii4xQ")  # struct blkpg_ioctl_arg: op, flags, datalen, data
_PARTITION = struct.Struct("=qqi")  # struct blkpg_partition, without two names that the kernel ignores
_SECTOR = 512


class BlkpgOperation(IntEnum):
    """The operations BLKPG_ADD_PARTITION, BLKPG_DEL_PARTITION and BLKPG_RESIZE_PARTITION."""

    ADD = 1
    DELETE = 2
    RESIZE = 3


@dataclass(frozen=True, slots=True)
class PartitionChange:
    """A requested change of one partition.

    ``start`` and ``size`` are what the partition shall have afterwards, in sectors of 512 bytes.
    """

    change: BlkpgOperation
    number: int
    start: int
    size: int


def read_change(pid: int, address: int, *, proc: Path = Path("/proc")) -> PartitionChange:
    """Read the change that a task requests, from its argument at ``address``.

    Raises OSError if its memory cannot be read, ValueError for a change that the kernel does not know.
    """
    fd = os.open(proc / str(pid) / "mem", os.O_RDONLY | os.O_CLOEXEC)
    try:
        op, _flags, _length, data = _ARGUMENT.unpack(_read(fd, _ARGUMENT.size, address))
        start, size, number = _PARTITION.unpack(_read(fd, _PARTITION.size, data))
    finally:
        os.close(fd)
    return PartitionChange(BlkpgOperation(op), number, start // _SECTOR, size // _SECTOR)


def _read(fd: int, size: int, address: int) -> bytes:
    try:
        data = os.pread(fd, size, address)
    except OverflowError as error:
        raise ValueError(f"no memory can be at {address:#x}") from error
    if len(data) != size:
        raise ValueError("its argument ends in memory that is not there")
    return data
