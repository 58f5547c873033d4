# SPDX-License-Identifier: GPL-2.0-or-later
"""Get a file's status from the kernel's cache, without asking a file server.

``stat`` asks the server of a network filesystem, and waits for good if the server is dead. So it is not for files that
others have chosen.
"""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path

#: include/uapi/linux/fcntl.h
_AT_FDCWD, _AT_NO_AUTOMOUNT, _AT_EMPTY_PATH, _AT_STATX_DONT_SYNC = -100, 0x800, 0x1000, 0x4000
_STATX_TYPE, _STATX_INO = 0x1, 0x100  # include/uapi/linux/stat.h
_STATX = struct.Struct("=28xH2xQ88xIIII112x")  # struct statx: mode, ino, rdev and dev
_Buffer = ctypes.c_char * _STATX.size
_libc = ctypes.CDLL(None, use_errno=True)

#: These ask their server all the same, at least at times. The names are those of mountinfo, or begin them.
UNCACHED_FSTYPES = ("9p", "cifs", "coda", "gfs2", "lustre", "ocfs2", "orangefs", "smb")


def cached_stat(file: Path | str | int) -> os.stat_result:
    """Return the cached type, inode and device numbers of a path or an open file. Raises OSError.

    No server is asked, except for ``UNCACHED_FSTYPES``. But a path that leads *through* the filesystem of a dead server
    still waits.
    """
    found = _Buffer()
    flags = _AT_STATX_DONT_SYNC | _AT_NO_AUTOMOUNT
    directory, path = (file, b"") if isinstance(file, int) else (_AT_FDCWD, os.fsencode(file))
    if isinstance(file, int):
        flags |= _AT_EMPTY_PATH
    if _libc.statx(directory, path, flags, _STATX_TYPE | _STATX_INO, found):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(file))
    mode, inode, *numbers = _STATX.unpack(found.raw)
    device, filesystem = os.makedev(*numbers[:2]), os.makedev(*numbers[2:])
    return os.stat_result((mode, inode, filesystem, 1, 0, 0, 0, 0, 0, 0), {"st_rdev": device})
