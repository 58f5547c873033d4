# SPDX-License-Identifier: GPL-2.0-or-later
"""Descriptors for memory and for processes, with every build of Python.

A Python that was compiled for an old C library, as conda's is, lacks these calls. All functions raise OSError.
"""

from __future__ import annotations

import os
import signal

_MFD_CLOEXEC = 1  # include/uapi/linux/memfd.h
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # the numbers of the calls, on x86-64 and arm64 alike


def memfd_create(name: str) -> int:
    """Make a file in memory, which exec closes."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)  # noqa: TID251, this is its wrapper
    return _libc("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Open a process. The descriptor never means a later process with the same pid."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)  # noqa: TID251, this is its wrapper
    return _libc("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to an open process."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(descriptor, number)
    else:
        _libc("syscall", _PIDFD_SEND_SIGNAL, descriptor, number, None, 0)


def _libc(function: str, *arguments: int | bytes | None) -> int:
    """Call the C library. ctypes is loaded late, because it slows the start of every command."""
    import ctypes

    result: int = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
