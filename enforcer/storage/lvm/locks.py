# SPDX-License-Identifier: GPL-2.0-or-later
"""The file lock that serializes LVM's commands on one node (lib/misc/lvm-flock.c of LVM2).

A command that changes a group, or activates one of its volumes, holds it exclusively. One that reads shares it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def shared_group_lock(root: Path, group: str) -> Iterator[None]:
    """Block this node's commands that would change the group or its maps.

    Raises BlockingIOError if one is running.
    """
    path = root / "run/lock/lvm" / f"V_{group}"
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    except OSError:  # no command has made the directory, or there is no space for its lock either
        descriptor = None
    if descriptor is None:
        yield
        return
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if not os.fstat(descriptor).st_nlink:  # a command removes the file at its end
            raise BlockingIOError(errno.EAGAIN, "its lock has just been replaced", str(path))
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child that was forked meanwhile shares the descriptor
        os.close(descriptor)
