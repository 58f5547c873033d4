# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads small files fast, while a caller waits.

``open`` and ``pathlib`` would make twice the system calls.
"""

from __future__ import annotations

import os


def content(path: str) -> bytes:
    """Read the whole file. Raises OSError."""
    fd, data = os.open(path, os.O_RDONLY | os.O_CLOEXEC), b""
    try:
        while chunk := os.read(fd, 8192):
            data += chunk
    finally:
        os.close(fd)
    return data
