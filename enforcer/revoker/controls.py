# SPDX-License-Identifier: GPL-2.0-or-later
"""The revoker's orders to the kernel. A test replaces them, because plain files do not act on what is written."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

GONE = frozenset({errno.ENODEV, errno.ENOENT, errno.ENXIO})  # what the files of a removed device answer


class Controls:
    """Writes to sysfs and device-mapper.

    Each method may wait for a driver, and raises OSError.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root

    def store(self, file: Path, text: str) -> None:
        """Write to a file of sysfs."""
        descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(descriptor, text.encode())
        finally:
            os.close(descriptor)

    def mapper(self, command: int, request: bytearray) -> None:
        """Send an ioctl to device-mapper, which answers in ``request``."""
        descriptor = os.open(self.root / "dev/mapper/control", os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.ioctl(descriptor, command, request)
        finally:
            os.close(descriptor)


def text_of(file: Path) -> str | None:
    """Read a file of sysfs. Returns None if its device is gone, and raises every other OSError."""
    try:
        return file.read_text(errors="replace").strip()
    except OSError as error:
        if error.errno not in GONE:
            raise
        return None
