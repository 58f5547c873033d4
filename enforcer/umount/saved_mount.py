# SPDX-License-Identifier: GPL-2.0-or-later
"""A saved copy of a mount, which can be restored with all its options.

open_tree(2) with OPEN_TREE_CLONE gives a copy of the mount that is attached nowhere, and move_mount(2) attaches it
(fs/namespace.c, since Linux 5.2). The filesystem lives on meanwhile; the one above it can be unmounted.
"""

from __future__ import annotations

import ctypes
import os

#: asm-generic/unistd.h, include/uapi/linux/mount.h and fcntl.h
_OPEN_TREE, _MOVE_MOUNT, _AT_FDCWD = 428, 429, -100
_CLONE, _FROM_EMPTY_PATH, _NO_AUTOMOUNT, _NOFOLLOW = 0x1, 0x4, 0x800, 0x100
_libc = ctypes.CDLL(None, use_errno=True)


class SavedMount:
    """Holds one mount until it is restored or released."""

    def __init__(self, path: bytes) -> None:
        """Clone the mount at a path.

        Raises OSError.
        """
        self._path = path
        self._fd = _libc.syscall(_OPEN_TREE, _AT_FDCWD, path, _CLONE | os.O_CLOEXEC | _NO_AUTOMOUNT | _NOFOLLOW)
        if self._fd < 0:
            raise _error(path)

    def restore(self) -> None:
        """Attach the mount at its old path again.

        Raises OSError.
        """
        try:
            if _libc.syscall(_MOVE_MOUNT, self._fd, b"", _AT_FDCWD, self._path, _FROM_EMPTY_PATH):
                raise _error(self._path)
        finally:
            self.release()

    def release(self) -> None:
        """Drop the copy.

        The filesystem ends here if nobody else has it mounted.
        """
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _error(path: bytes) -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number), os.fsdecode(path))
