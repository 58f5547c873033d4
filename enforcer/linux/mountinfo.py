# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the tables of mounts and of swap areas.

See proc_pid_mountinfo(5), and show_mountinfo in fs/proc_namespace.c.

The kernel writes a space, tab, newline or backslash in a name as three octal digits. Other bytes stand as they are.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

OWN = Path("/proc/self/mountinfo")
_OCTAL = re.compile(rb"\\([0-7]{3})")


class MountinfoEntry(NamedTuple):
    """One mount. Its names are unescaped."""

    id: int
    parent: int
    major: int
    minor: int
    root: bytes  # the directory of the filesystem that is seen at the target
    target: bytes
    fstype: bytes
    source: bytes
    options: bytes  # of the superblock; still escaped, because a value may hold a comma

    @property
    def dev(self) -> str:
        """The superblock's device number, as in ``8:1``."""
        return f"{self.major}:{self.minor}"


def unescape(data: bytes) -> bytes:
    """Undo the kernel's octal escapes (mangle_path in fs/seq_file.c)."""
    return _OCTAL.sub(lambda match: bytes([int(match[1], 8) & 0xFF]), data) if b"\\" in data else data


def parse(
    data: bytes, devs: Collection[str] | None = None, fstypes: Collection[bytes] = ()
) -> Iterator[MountinfoEntry]:
    """Yield the mounts in order, later ones on top. Malformed lines are skipped.

    With ``devs``, only mounts of those devices or of ``fstypes`` are parsed: a node may have thousands of others.
    """
    wanted = None if devs is None else {dev.encode() for dev in devs}
    for line in data.split(b"\n"):
        front, _, back = line.partition(b" - ")
        fields = front.split(b" ")
        rest = back.split(b" ")  # the source may be empty
        if len(fields) < 6 or len(rest) < 2:
            continue
        if wanted is not None and fields[2] not in wanted and rest[0] not in fstypes:
            continue
        major, _, minor = fields[2].partition(b":")
        try:
            numbers = int(fields[0]), int(fields[1]), int(major), int(minor)
        except ValueError:
            continue
        names = unescape(fields[3]), unescape(fields[4]), unescape(rest[0]), unescape(rest[1])
        yield MountinfoEntry(*numbers, *names, rest[2] if len(rest) > 2 else b"")


def read(
    path: Path = OWN, devs: Collection[str] | None = None, fstypes: Collection[bytes] = ()
) -> Iterator[MountinfoEntry]:
    """Read a mountinfo file at once, and :func:`parse` it. Raises OSError."""
    return parse(path.read_bytes(), devs, fstypes)


def swaps(path: Path) -> tuple[bytes, ...]:
    """Read the paths of active swap areas from /proc/swaps (swap_show in mm/swapfile.c). Raises OSError."""
    lines = path.read_bytes().split(b"\n")[1:]
    return tuple(unescape(name) for line in lines if (name := line.replace(b"\t", b" ").partition(b" ")[0]))
