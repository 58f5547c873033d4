# SPDX-License-Identifier: GPL-2.0-or-later
"""syncfs(2), which Python lacks."""

from __future__ import annotations

import ctypes
import os


def syncfs(descriptor: int, path: object) -> None:
    """Write out the filesystem of an open file.

    sync(2) would also wait for a volume that hangs. Raises OSError.
    """
    if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(path))
