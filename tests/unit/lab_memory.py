# SPDX-License-Identifier: GPL-2.0-or-later
"""A folder in memory for the many small files of the made-up nodes.

Its path begins with ``/dev/``, which parts of the product take for a device. A test of those needs a path of its own.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

_MEMORY = Path("/dev/shm")
_PREFIX = "enf-unit-"  # short, because the path of a socket has 108 bytes


def has_room() -> bool:
    """Say whether /dev/shm will do. A container's is small, and is mounted noexec."""
    if not os.access(_MEMORY, os.W_OK):
        return False
    about = os.statvfs(_MEMORY)
    return not about.f_flag & os.ST_NOEXEC and about.f_bavail * about.f_frsize > 2 << 30


@contextlib.contextmanager
def folder(memory: Path = _MEMORY) -> Iterator[str]:
    """Name a new folder, and remove those that killed runs have left."""
    for left in memory.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError), (left / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(left)
    place = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=memory))
    with (place / "lock.new").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (place / "lock.new").rename(place / "lock")  # no other run may find it unlocked
        try:
            yield str(place / "t")
        finally:
            shutil.rmtree(place, ignore_errors=True)
