# SPDX-License-Identifier: GPL-2.0-or-later
"""Raises the limits of a tmpfs, which takes no more memory until something is written."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

from enforcer.linux import mountinfo

_FSCONFIG, _FSPICK = 431, 433  # the same on all architectures
_SET_STRING, _RECONFIGURE, _PICK_CLOEXEC, _AT_FDCWD = 1, 7, 1, -100


def ensure_free_space(top: Path, free_bytes: int, free_inodes: int) -> str:
    """Raise the limits of the tmpfs at ``top`` until so many bytes and inodes are free.

    Returns the options that this has changed, or "".

    Any other directory is left alone. Raises OSError.
    """
    mounts = [each for each in mountinfo.read() if each.target == os.fsencode(top.resolve())]
    if not mounts or mounts[-1].fstype != b"tmpfs":
        return ""
    now, options = os.statvfs(top), dict[str, str]()
    if now.f_blocks and now.f_bfree * now.f_frsize < free_bytes:  # a total of 0 means that there is no limit
        options["size"] = f"{((now.f_blocks - now.f_bfree) * now.f_frsize + free_bytes) >> 10}k"
    if now.f_files and now.f_ffree < free_inodes:
        options["nr_inodes"] = str(now.f_files - now.f_ffree + free_inodes)
    if options:
        _reconfigure(top, options)
    return ",".join(f"{key}={value}" for key, value in options.items())


def _reconfigure(top: Path, options: dict[str, str]) -> None:
    """Set options by fsconfig(2), which keeps flags such as nosuid, unlike a remount."""
    syscall = ctypes.CDLL(None, use_errno=True).syscall

    def call(*arguments: int | bytes | None) -> int:
        result: int = syscall(*(ctypes.c_long(x) if isinstance(x, int) else x for x in arguments))
        if result < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(top))
        return result

    context = call(_FSPICK, _AT_FDCWD, os.fsencode(top), _PICK_CLOEXEC)
    try:
        for key, value in options.items():
            call(_FSCONFIG, context, _SET_STRING, key.encode(), value.encode(), 0)
        call(_FSCONFIG, context, _RECONFIGURE, None, None, 0)
    finally:
        os.close(context)
