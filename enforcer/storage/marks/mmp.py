# SPDX-License-Identifier: GPL-2.0-or-later
"""ext4's multiple mount protection: a block that the mounting node rewrites every few seconds.

Format: struct mmp_struct and s_mmp_* of struct ext4_super_block in fs/ext4/ext4.h; what is made of it:
ext4_multi_mount_protect in fs/ext4/mmp.c. Little-endian. The block is written every s_mmp_update_interval seconds, 5 by
default, so that it stands still for 2 s proves nothing alone; that it moves does.
"""

from __future__ import annotations

import struct

from enforcer.storage.marks.marks import ANY_DEVICE, DamagedMark, Mark, Read
from enforcer.util.crc32c import crc32c
from enforcer.util.escape import from_bytes

LAYER = "ext4-mmp"
SUPER_AT, SUPER_SIZE = 1024, 1024
MMP_SIZE = 1024  #: sizeof(struct mmp_struct)
MAGIC, CLEAN, FSCK = 0x004D4D50, 0xFF4D4D50, 0xE24D4D50  #: EXT4_MMP_MAGIC, EXT4_MMP_SEQ_CLEAN, EXT4_MMP_SEQ_FSCK

_FEATURE_MMP, _CSUM_SEED, _METADATA_CSUM, _64BIT = 0x100, 0x2000, 0x400, 0x80
_MIN_CHECK_S = 5  # EXT4_MMP_MIN_CHECK_INTERVAL
_FSCK_UPDATE_S = 60  # EXT2_MIN_MMP_UPDATE_INTERVAL of e2fsprogs


def read_marks(head: bytes, read: Read, path: str = ANY_DEVICE) -> tuple[Mark, ...]:
    """Return the mark of the ext4 that begins with ``head``; none without MMP, or if it is clean.

    ``path``: the device file, for the remedy. Raises Damaged, and what ``read`` raises.
    """
    found = _locate_block(head[SUPER_AT : SUPER_AT + SUPER_SIZE])
    if found is None:
        return ()
    offset, seed = found
    data = read(offset, MMP_SIZE)
    if len(data) < MMP_SIZE or struct.unpack_from("<I", data)[0] != MAGIC:
        raise DamagedMark("there is no MMP block where the superblock has it", data)
    if seed is not None and crc32c(data[:1020], seed) != struct.unpack_from("<I", data, 1020)[0]:
        raise DamagedMark("the checksum of the MMP block is wrong", data)
    seq, time_s = struct.unpack_from("<IQ", data, 4)
    if seq == CLEAN:
        return ()
    node, device = from_bytes(data[16:80]), from_bytes(data[80:112])
    description = (
        f"its MMP block: {'checked by fsck' if seq == FSCK else 'mounted'} on {node or 'a node without a name'}"
    )
    return (
        Mark(
            LAYER,
            "",
            node,
            f"{description} as {device}" if device else description,
            data[4:16],
            _unix_time(time_s),
            remedy=f"end its use on {node or 'that node'}"
            + (f" (ext4 itself refuses an aborted fsck until tune2fs -f -E clear_mmp {path})" if seq == FSCK else ""),
            still_s=_still_s(head, data, seq),
        ),
    )


def _still_s(head: bytes, block: bytes, seq: int) -> float:
    """Return how long a mark must stand still: two of its owner's intervals, and a second.

    The superblock has the interval at which kmmpd means to write. In the block, kmmpd notes twice the time that its
    last round really took, which is longer on a slow disk.
    """
    (update_s,) = struct.unpack_from("<H", head, SUPER_AT + 0x166)
    (check_s,) = struct.unpack_from("<H", block, 0x70)
    if seq == FSCK:
        update_s = max(update_s, _FSCK_UPDATE_S)
    return max(2 * update_s, check_s, _MIN_CHECK_S) + 1


def _unix_time(time_s: int) -> float | None:
    return float(time_s) if 0 < time_s < 1 << 40 else None


def _locate_block(data: bytes) -> tuple[int, int | None] | None:
    """Return the byte offset of the MMP block and its checksum seed; None without the feature."""
    if len(data) < SUPER_SIZE or data[0x38:0x3A] != b"\x53\xef":
        return None
    incompat, ro_compat = struct.unpack_from("<II", data, 0x60)
    if not incompat & _FEATURE_MMP:
        return None
    blocks, first = struct.unpack_from("<I", data, 4)[0], struct.unpack_from("<I", data, 0x14)[0]
    if incompat & _64BIT:
        blocks |= struct.unpack_from("<I", data, 0x150)[0] << 32
    (log_size,) = struct.unpack_from("<I", data, 0x18)
    (block,) = struct.unpack_from("<Q", data, 0x168)
    if log_size > 6 or not first < block < blocks or block >= 1 << 48:  # read_mmp_block; EXT4_MAX_BLOCK_SIZE 64 KiB
        raise DamagedMark("the superblock puts the MMP block outside the filesystem", data)
    seed = None
    if ro_compat & _METADATA_CSUM:  # ext4_mmp_csum
        (given,) = struct.unpack_from("<I", data, 0x270)
        seed = given if incompat & _CSUM_SEED else crc32c(data[0x68:0x78], 0xFFFFFFFF)
    return block * (1024 << log_size), seed
