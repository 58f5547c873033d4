# SPDX-License-Identifier: GPL-2.0-or-later
"""The bytes of an initramfs (Documentation/driver-api/early-userspace/buffer-format.rst)."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping


def archive(files: Mapping[str, bytes], kind: int = stat.S_IFREG) -> bytes:
    """One cpio archive that is not compressed, and has no padding after its last entry."""
    return b"".join(_entry(name, data, kind | 0o644) for name, data in files.items()) + _entry("TRAILER!!!", b"", 0)


def _entry(name: str, data: bytes, mode: int) -> bytes:
    path = os.fsencode(name) + b"\0"
    fields = (0, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
    head = b"070701" + b"".join(b"%08X" % field for field in fields) + path
    return head + bytes(-len(head) % 4) + data + bytes(-len(data) % 4)
