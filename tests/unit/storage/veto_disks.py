# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks for the readers of marks: bytes in memory, and a target that knows reservations."""

from __future__ import annotations

import errno
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.storage.marks.reservation import PersistentReserveIn


@dataclass
class Image:
    """A disk in memory, written over an image that is shared; it counts what is read of it."""

    base: bytes
    size: int = -1
    pokes: list[tuple[int, bytes]] = field(default_factory=list)
    answers: dict[PersistentReserveIn, bytes | None] = field(default_factory=dict)
    broken: bool = False
    reads: int = 0
    bytes_read: int = 0

    @classmethod
    def of(cls, path: Path) -> Image:
        return cls(path.read_bytes())

    def read(self, offset: int, length: int) -> bytes:
        assert offset >= 0 and length > 0
        if self.broken:
            raise OSError(errno.EIO, "Input/output error")
        data = self.peek(offset, length)
        self.reads, self.bytes_read = self.reads + 1, self.bytes_read + len(data)
        return data

    def peek(self, offset: int, length: int) -> bytes:
        end = min(offset + length, len(self.base) if self.size < 0 else self.size)
        data = bytearray(self.base[offset : max(end, offset)])
        for at, piece in self.pokes:
            low, high = max(at, offset), min(at + len(piece), offset + len(data))
            if low < high:
                data[low - offset : high - offset] = piece[low - at : high - at]
        return bytes(data)

    def reserve_in(self, action: PersistentReserveIn) -> bytes | None:
        return self.answers.get(action)

    def poke(self, offset: int, data: bytes) -> Image:
        self.pokes.append((offset, data))
        return self
