# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs of a site that the daemon runs as root: whether it may, and what they say."""

from __future__ import annotations

import asyncio
import os
import stat
from pathlib import Path

PREPARING = "ENFORCER_PREPARING"  # in the environment of a step, and of all that it starts: no rule has steps for those
PREPARED_FOR = "ENFORCER_PREPARED_FOR"  # in the environment of mount(8): the ``enforcer mount`` that has it prepared


class Heard:
    """What comes out of a pipe: all of it read, its end kept."""

    def __init__(self, fd: int, keep: int, most: int) -> None:
        self._fd, self._kept, self._read = fd, bytearray(), 0
        self._keep, self._most = keep, most
        self.too_much = asyncio.Event()

    def listen(self) -> None:
        asyncio.get_running_loop().add_reader(self._fd, self._take)

    def stop(self) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)

    def rest(self) -> bytes:
        """Everything that is there by now, or its end."""
        while self._take():
            pass
        return bytes(self._kept)

    def _take(self) -> bool:
        try:
            piece = os.read(self._fd, 1 << 16)
        except BlockingIOError:
            return False
        self._read += len(piece)
        self._kept = (self._kept + piece)[-self._keep :]
        if self._read > self._most:
            self.too_much.set()
        if not piece or self._read > self._most:
            self.stop()
            return False
        return True


def untrusted(program: str) -> str:
    """Why root must not run this file, as a clause about it; empty if it may."""
    try:
        found = Path(program).stat()
    except OSError as error:
        return f"cannot be found: {error.strerror}"
    if not stat.S_ISREG(found.st_mode) or not os.access(program, os.X_OK):
        return "is no program"
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & 0o022:
        return "can be changed by others than root"
    for path in Path(program), Path(program).resolve():
        for place in path.parents:
            mode = place.stat().st_mode
            # in a sticky directory nobody can replace it, but a program also loads what lies beside it
            if mode & stat.S_IWOTH and (place == path.parent or not mode & stat.S_ISVTX):
                return f"lies below {place}, which everybody may write to"
    return ""
