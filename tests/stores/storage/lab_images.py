# SPDX-License-Identifier: GPL-2.0-or-later
"""The tools that make real filesystems in files."""

from __future__ import annotations

import os
import struct
import subprocess
from pathlib import Path

from veto_disks import Image

from enforcer.storage.marks import mmp


def tool(*command: str | Path, input: bytes | None = None) -> bytes:
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    environment = os.environ | {"PATH": path, "LC_ALL": "C"}
    done = subprocess.run(command, input=input, capture_output=True, env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sparse(path: Path, mebibytes: int) -> Path:
    with path.open("wb") as file:
        file.truncate(mebibytes << 20)
    return path


def make(path: Path, size: int, *command: str) -> Path:
    """A file of ``size`` bytes, and a program run on it (``{}`` is its path)."""
    with path.open("wb") as file:
        file.truncate(size)
    subprocess.run([word.replace("{}", str(path)) for word in command], check=True, capture_output=True, timeout=60)
    return path


class Ext4(Image):
    """An ext4 with MMP, and the hand of a node that mounts it (write_mmp_block, fs/ext4/mmp.c)."""

    @property
    def block_at(self) -> int:
        log_size, block = struct.unpack_from("<I332xQ", self.base, 1024 + 0x18)
        return int(block) * (1024 << log_size)

    def mounted(self, node: str, *, seq: int = 30, time_s: int = 1_800_000_000, device: str = "sda1") -> Ext4:
        at = self.block_at
        self.poke(at + 4, struct.pack("<IQ64s32s", seq, time_s, node.encode(), device.encode()))
        seed = mmp.crc32c(self.peek(1024 + 0x68, 16), 0xFFFFFFFF)
        self.poke(at + 1020, struct.pack("<I", mmp.crc32c(self.peek(at, 1020), seed)))
        return self
