# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks if a mount must replay a journal first. Such a mount fails on a read-only device.

A snapshot of a mounted filesystem has a dirty journal. The other types that a reader may have keep no journal.
"""

from __future__ import annotations

import bisect
import re
import struct
from collections.abc import Callable, Iterable

Read = Callable[[int, int], bytes]  # offset and length; fewer bytes at the end of the disk

_SECTOR = 512
_RECORD = b"\xfe\xed\xba\xbe"  # XLOG_HEADER_MAGIC_NUM, fs/xfs/libxfs/xfs_log_format.h
_LONGEST_RECORD = 520  # sectors: XLOG_MAX_RECORD_BSIZE and its headers
_UNMOUNT = 0x20  # XLOG_UNMOUNT_TRANS
_NO_REPLAY = re.compile(r"norecovery|noload|nologreplay|rescue=(?:\w+:)*(?:nologreplay|all)(?::\w+)*")
_QUOTA = re.compile(r"(?:no|u|usr|g|grp|p|prj)?quota|[ugp]?qnoenforce")  # xfs_fs_parameters, fs/xfs/xfs_super.c


def _ext4_is_dirty(read: Read) -> bool:
    """Check the features has_journal and needs_recovery (ext4_load_journal, fs/ext4/super.c)."""
    block = read(1024, 1024)
    return len(block) == 1024 and block[0x38:0x3A] == b"\x53\xef" and bool(block[0x5C] & block[0x60] & 0x4)


def _btrfs_is_dirty(read: Read) -> bool:
    """Check for a log root (open_ctree, fs/btrfs/disk-io.c)."""
    block = read(1 << 16, _SECTOR)
    return block[0x40:0x48] == b"_BHRfS_M" and any(block[0x60:0x68])


def _xfs_is_dirty(read: Read) -> bool:
    """Find and check the internal log (struct xfs_dsb, fs/xfs/libxfs/xfs_format.h)."""
    block = read(0, _SECTOR)
    if len(block) < _SECTOR or block[:4] != b"XFSB":
        return False
    block_bytes, first, group_blocks, log_blocks, group_bits = struct.unpack_from(">4xI40xQ28xI8xI24xB", block)
    group, inside = divmod(first, 1 << group_bits)
    start = (group * group_blocks + inside) * block_bytes
    sectors = log_blocks * block_bytes // _SECTOR
    if not first or sectors < _LONGEST_RECORD or start + sectors * _SECTOR >= 1 << 62:
        return False
    return _log_is_dirty(lambda at, count: read(start + at * _SECTOR, count * _SECTOR), sectors)


def _log_is_dirty(read: Read, sectors: int) -> bool:
    """Return True unless an XFS log is zeroed, or ends with an unmount record.

    See xlog_find_tail in fs/xfs/xfs_log_recover.c.

    The log is a ring, and each sector has the number of its round. So the head is where that number changes.
    """

    def cycle(at: int) -> bytes:
        return read(at, 1).removeprefix(_RECORD)[:4]

    newest = cycle(0)
    if not any(newest):
        return False
    head = bisect.bisect_left(range(sectors), True, key=lambda at: cycle(at) != newest)
    wrapped = max(0, _LONGEST_RECORD - head)
    end = read(sectors - wrapped, wrapped) + read(head - _LONGEST_RECORD + wrapped, _LONGEST_RECORD - wrapped)
    starts = [at for at in range(0, len(end) - _SECTOR + 1, _SECTOR) if end.startswith(_RECORD, at)]
    if not starts:
        return True
    record = end[starts[-1] :]
    version, length, operations, size = struct.unpack_from(">8xII24xI276xI", record)
    headers = max(1, -(-size // 32768)) if version & 2 else 1
    data = record[headers * _SECTOR :]
    whole = len(data) == -(-length // _SECTOR) * _SECTOR > 0
    return not (whole and operations == 1 and data[9] & _UNMOUNT)


_READERS = {"ext3": _ext4_is_dirty, "ext4": _ext4_is_dirty, "xfs": _xfs_is_dirty, "btrfs": _btrfs_is_dirty}
JOURNALED = frozenset(_READERS)


def is_dirty(fstype: str, read: Read) -> bool:
    """Return True if a filesystem of a type in ``JOURNALED`` needs a replay.

    It is False if the disk holds another filesystem. Raises OSError.
    """
    return _READERS[fstype](read)


def _split_options(words: Iterable[str]) -> list[str]:
    """Split lists of mount options, and arguments of mount(8), into single options."""
    return [each for word in words for each in word.removeprefix("--options=").removeprefix("-o").split(",")]


def skips_replay(words: Iterable[str]) -> bool:
    """Return True if these mount options, or arguments of mount(8), forbid the replay."""
    return any(map(_NO_REPLAY.fullmatch, _split_options(words)))


def replay_options(fstype: str, words: Iterable[str]) -> list[str]:
    """List the options of a mount that replays the journal in place of a mount with these words.

    XFS switches off on the disk each quota that the options lack, and a read-only device cannot switch it on again
    (xfs_qm_newmount, fs/xfs/xfs_qm_bhv.c). It needs ``nouuid`` if the source of a snapshot is mounted on the same node.
    """
    return ["ro", "nouuid", *filter(_QUOTA.fullmatch, _split_options(words))] if fstype == "xfs" else ["ro"]


def skip_option(fstype: str) -> str:
    """Return the mount option that forbids the replay."""
    return "rescue=nologreplay" if fstype == "btrfs" else "norecovery"
