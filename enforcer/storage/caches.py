# SPDX-License-Identifier: GPL-2.0-or-later
"""Drops what a node has cached from a LUN that another node may have written.

Before a device is handed to a caller under a token that is not the last one which this node held, the cached blocks of
every device number of the stack are dropped, upper ones first. A read-only descriptor is enough for all of it. The
partition table is re-read only if it differs from what was seen last. Re-reading removes every partition device and
makes new ones, which disturbs a caller that has just looked one up.
"""

from __future__ import annotations

import errno
import hashlib
import os
import struct
from typing import NamedTuple

from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.marks.marks import cached_head_reader
from enforcer.storage.paths import open_live

#: include/uapi/linux/fs.h
BLKRRPART = 0x125F
BLKFLSBUF = 0x1261
BLKSSZGET = 0x1268

_GPT = b"EFI PART"
#: Types of DOS partitions that hold filesystems, volumes or nothing: no extended ones, none of BSD, Solaris or Minix
#: (their tables lie inside), and not 0x82, which is Linux swap or Solaris.
_PLAIN = frozenset({0x00, 0x07, 0x0B, 0x0C, 0x83, 0x8E, 0xEF, 0xFD})


def flush_and_drop(disks: DiskAccess, dev: DevNum) -> None:
    """Write back and drop the cached blocks of one device (BLKFLSBUF, block/ioctl.c). Needs CAP_SYS_ADMIN.

    Dirty blocks of it are written first: call it only under a live lease, and before anything is mounted.
    Raises OSError.
    """
    with disks.opened(dev) as disk:
        disk.ioctl(BLKFLSBUF)


def reread_partitions(disks: DiskAccess, dev: DevNum) -> bool:
    """Have the kernel read the partition table of a whole disk again (BLKRRPART). Needs CAP_SYS_ADMIN.

    False if it refused because a partition is in use (EBUSY), or because the device has no partitions
    (EINVAL): then nothing has changed. Raises OSError for anything else.
    """
    with open_live(disks, dev) as disk:
        try:
            disk.ioctl(BLKRRPART)
        except OSError as error:
            if error.errno in (errno.EBUSY, errno.EINVAL):
                return False
            raise
    return True


class PartitionTableDigest(NamedTuple):
    """The digests of a partition table as it was on the disk at one moment."""

    digest: str  # another one for another table
    complete_digest: str  # of all that defines where the partitions lie; "" if more of the disk than its beginning does


def read_table_digest(disks: DiskAccess, dev: DevNum, start: bytes = b"") -> PartitionTableDigest:
    """Read the partition table past every cache, and return its digests.

    ``start`` holds the first bytes of the disk, if they were just read. Raises OSError.
    """
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        block: int = struct.unpack("=i", disk.ioctl(BLKSSZGET, bytes(4)))[0]
        head = cached_head_reader(start, disk.read)(0, max(2 * block, 4096))
    return PartitionTableDigest(
        table_digest(head, block), hashlib.sha256(head).hexdigest() if _is_table_complete(head, block) else ""
    )


def _is_table_complete(head: bytes, block: int) -> bool:
    """Return True if the first blocks of a disk alone determine where its partitions lie.

    That is so for a GPT, whose header has the checksum of the entries, and for an MBR with types that have no table of
    their own inside. A type that is not known here may be one of those.
    """
    if len(head) < max(512, block + 8) or head[510:512] != b"\x55\xaa":
        return False
    return head[block : block + 8] == _GPT or all(head[at] in _PLAIN for at in range(450, 510, 16))


def table_digest(head: bytes, block: int) -> str:
    """Compute the digest of the table in the first two blocks of a disk.

    ``block`` is the logical block size in bytes.

    It covers the MBR's table and, through its checksum of the entries, a GPT. Logical partitions in an extended DOS
    partition are not covered: their tables are scattered over the disk.
    """
    digest = hashlib.sha256(head[440:512])  # disk signature and the four MBR entries
    header = head[block : block + 92]  # UEFI 5.3.2: 92 bytes, with the CRC of the entries at 88
    if header.startswith(_GPT):
        digest.update(header)
    return digest.hexdigest()
