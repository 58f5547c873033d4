# SPDX-License-Identifier: GPL-2.0-or-later
"""A lock between processes or threads, with a timeout (flock(2))."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path

from enforcer.linux.files import reserve

_POLL_S = 0.01
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC


@contextlib.contextmanager
def locked(path: Path, within_s: float) -> Iterator[None]:
    """Hold the lock for a block. Raises TimeoutError if another holder keeps it for ``within_s``; OSError.

    Only its owner may open the file, because a reader could take the lock too.
    """
    descriptor = reserve.call_with_reserve(path, lambda: os.open(path, _FLAGS, 0o600))
    try:
        end_s = time.monotonic() + within_s
        while not _try_lock(descriptor):
            if time.monotonic() >= end_s:
                raise TimeoutError(errno.ETIMEDOUT, "another process holds the lock", str(path))
            time.sleep(_POLL_S)
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child that was forked meanwhile shares the descriptor
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
