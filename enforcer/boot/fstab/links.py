# SPDX-License-Identifier: GPL-2.0-or-later
"""Follows the links in a mount point."""

from __future__ import annotations

import contextlib
import os
from functools import cached_property
from pathlib import Path

from enforcer.linux import mountinfo

_MAX_LINKS = 40


class LinkResolver:
    """Resolves the links in a path without touching an automount.

    An access to one waits for its mount, which may wait for the caller. Unless ``enters_mounts`` is set, it stays on
    the root filesystem. An access to another one may hang, or make an umount fail.
    """

    def __init__(self, root: Path, *, enters_mounts: bool = False) -> None:
        self._root, self._enters_mounts = root, enters_mounts

    @cached_property
    def _mount_points(self) -> set[str]:
        try:
            types = {os.fsdecode(x.target): x.fstype for x in mountinfo.read(self._root / "proc/self/mountinfo")}
        except FileNotFoundError:
            return set()
        return {path for path, fstype in types.items() if fstype == b"autofs" or not self._enters_mounts} - {"/"}

    def resolve(self, path: str, links_left: int = _MAX_LINKS) -> str:
        parts = Path(os.path.normpath(path)).parts[1:]
        for end in range(1, len(parts) + 1) if links_left else ():
            head = Path("/", *parts[:end])
            if str(head) in self._mount_points:
                break
            with contextlib.suppress(OSError):  # it is no link
                link = self._root.joinpath(*parts[:end]).readlink()
                return self.resolve(str(Path(head.parent, link, *parts[end:])), links_left - 1)
        return str(Path("/", *parts))
