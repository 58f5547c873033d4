# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of journals take any bytes, and the options that forbid a replay are known in each spelling."""

from __future__ import annotations

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.storage.filesystems import journals

SIZE = 1 << 20
RECORD = b"\xfe\xed\xba\xbe"
OF_BTRFS = ("nologreplay", "rescue=all", "ro,rescue=usebackuproot:nologreplay")


def xfs(log: bytes, first: int = 1) -> bytes:
    """A superblock for blocks of 512 bytes, with the log right after it."""
    return struct.pack(">4sI40xQ28xI8xI24xB", b"XFSB", 512, first, 4096, len(log) // 512, 12).ljust(512, b"\0") + log


def is_dirty(fstype: str, disk: bytes, reads: list[int] | None = None) -> bool:
    def read(offset: int, length: int) -> bytes:
        assert 0 <= offset < 1 << 63 and 0 <= length <= SIZE
        (reads if reads is not None else []).append(length)
        return disk[offset : offset + length]

    return journals.is_dirty(fstype, read)


@given(head=st.integers(1, 1024), data=st.integers(1, 64), headers=st.sampled_from([1, 2, 8]), clean=st.booleans())
def test_the_last_record_of_an_xfs_log_is_found_wherever_the_ring_ends(head, data, headers, clean):
    sectors = [bytearray(struct.pack(">I", 7 if at < head else 6).ljust(512, b"\0")) for at in range(1024)]
    first = sectors[head - data - headers]
    first[:324] = struct.pack(">4s4sII24xI276xI", RECORD, first[:4], 2, data * 512, 1, headers * 32768)
    sectors[head - data][9] = 0x20 * clean
    assert is_dirty("xfs", xfs(b"".join(sectors))) != clean


@given(st.sampled_from(sorted(journals.JOURNALED)), st.integers(), st.binary(max_size=130), st.integers(0, SIZE))
def test_any_bytes_get_an_answer_after_few_reads(fstype, seed, start, size):
    chance = random.Random(seed)
    log = b"".join(chance.choice([RECORD, b"\0\0\0\1", bytes(4)]) + chance.randbytes(508) for _ in range(600))
    for disk in (xfs(log)[:size], b"XFSB" + start + log):
        reads = list[int]()
        assert is_dirty(fstype, disk, reads) in (True, False)
        assert len(reads) < 70


@pytest.mark.parametrize("word", ["noload", "ro,norecovery,nodev", "-onoload", "--options=norecovery", *OF_BTRFS])
def test_an_option_forbids_the_replay(word):
    assert journals.skips_replay(["mount", word])


@pytest.mark.parametrize("word", ["ro,defaults", "/mnt/noload", "noloading", "x-noload", "rescue=usebackuproot", ""])
def test_another_option_does_not(word):
    assert not journals.skips_replay(["mount", word])
