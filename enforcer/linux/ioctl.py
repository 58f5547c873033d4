# SPDX-License-Identifier: GPL-2.0-or-later
"""An ioctl that is called exactly once.

Since Python 3.14, ``fcntl.ioctl`` repeats a call that ends with EINTR. But the NVMe driver also gives EINTR for a
command that it has cancelled, which the storage may have executed (nvme_execute_rq, drivers/nvme/host/core.c).
"""

from __future__ import annotations

import ctypes
import os
from typing import Any

_ioctl = ctypes.CDLL(None, use_errno=True).ioctl
_EXTRA_BYTES = 1024  # for the answer in a copied argument, as with ``fcntl.ioctl``


def ioctl_once(fd: int, request: int, argument: Any = 0) -> Any:
    """Call ioctl(2) as ``fcntl.ioctl`` does, but raise InterruptedError for EINTR. Raises OSError."""
    passed: Any
    if isinstance(argument, int):
        passed = ctypes.c_long(argument)
    elif isinstance(argument, bytes):
        passed = ctypes.create_string_buffer(argument, len(argument) + _EXTRA_BYTES)
    else:
        passed = ctypes.byref(ctypes.c_char.from_buffer(argument))
    result = _ioctl(fd, ctypes.c_ulong(request), passed)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return passed.raw[: len(argument)] if isinstance(argument, bytes) else result
