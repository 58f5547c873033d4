# SPDX-License-Identifier: GPL-2.0-or-later
"""Superblocks are read from the device itself: aligned, bounded, whole, past the cache where that is possible."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence

import pytest
from companion_disks import A

from enforcer.storage import disk_access
from enforcer.storage.filesystems import superblocks
from tools.rig.disks import LabDisks

DATA = bytes(range(256)) * 50 + b"end"


@pytest.fixture
def disks() -> LabDisks:
    made = LabDisks()
    made.write(A, 0, DATA)
    made.cut(len(DATA))
    return made


def test_reads_are_aligned_and_cut_at_the_end(disks: LabDisks, monkeypatch: pytest.MonkeyPatch) -> None:
    real, asked = os.preadv, []

    def preadv(fd: int, buffers: Sequence[memoryview], offset: int) -> int:
        asked.append((offset % 4096, len(buffers[0]) % 4096) if offset < len(DATA) else (0, 0))
        return real(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    for offset, length in ((0, 1), (1024, 1024), (4000, 200), (4096, 4096), (12000, 4096), (20000, 10), (12803, 1)):
        assert superblocks.read_device(disks, A, offset, length) == DATA[offset : offset + length]
    assert set(asked) == {(0, 0)}


def test_a_read_that_comes_in_pieces_is_put_together(disks: LabDisks, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.preadv
    monkeypatch.setattr(os, "preadv", lambda fd, buffers, at: real(fd, [buffers[0][:512]], at))
    assert superblocks.read_device(disks, A, 100, 5000) == DATA[100:5100]


@pytest.mark.parametrize(("code", "ends"), [(errno.EINVAL, False), (errno.EIO, True)])
def test_a_device_without_direct_reads_is_read_through_the_cache(
    disks: LabDisks, monkeypatch: pytest.MonkeyPatch, code: int, ends: bool
) -> None:
    real, calls, cleared = os.preadv, [], []

    def preadv(fd: int, buffers: Sequence[memoryview], offset: int) -> int:
        calls.append(offset)
        if len(calls) == 1:
            raise OSError(code, "")
        return real(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    monkeypatch.setattr(disk_access.fcntl, "fcntl", lambda fd, what, flags=0: cleared.append(flags) or os.O_DIRECT)
    if ends:
        with pytest.raises(OSError):
            superblocks.read_device(disks, A, 1024, 16)
    else:
        assert superblocks.read_device(disks, A, 1024, 16) == bytes(range(16)) and cleared == [0, 0]


@pytest.mark.parametrize(("offset", "length"), [(0, superblocks.LIMIT + 1), (0, 0), (-1, 8), (0, -1)])
def test_reads_are_bounded(offset: int, length: int, disks: LabDisks) -> None:
    with pytest.raises(OSError) as raised:
        superblocks.read_device(disks, A, offset, length)
    assert raised.value.errno == errno.EINVAL
