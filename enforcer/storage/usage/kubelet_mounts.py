# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the paths at which the kubelet has mounted a block device, or has bound its device node."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from enforcer.linux import mountinfo
from enforcer.linux.files.small_file import content
from enforcer.model.disks.resource import DevNum

MAX_ARGUMENTS = 64


class KubeletMount(NamedTuple):
    """One mount of the kubelet.

    With ``raw``, the device node itself is bound there, for a volume of the mode Block.
    """

    dev: DevNum
    path: str
    raw: bool


def kubelet_mounts(root: Path) -> list[KubeletMount]:
    """Find the kubelet's mounts among those of this process.

    It touches no path outside /dev, so no dead disk makes it hang. Raises OSError.
    """
    lines = (root / "proc/self/mountinfo").read_bytes().split(b"\n")
    found = []
    for entry in mountinfo.parse(b"\n".join(line for line in lines if b"/kubernetes.io" in line)):
        raw = entry.fstype == b"devtmpfs"
        node = b"/dev" + entry.root if raw else entry.source  # btrfs shows no device number of its own
        if dev := DevNum(entry.major, entry.minor) if entry.major else _device_number(root, node):
            found.append(KubeletMount(dev, os.fsdecode(entry.target), raw))
    return found


def _device_number(root: Path, node: bytes) -> DevNum | None:
    try:
        found = Path(f"{root}{os.fsdecode(node)}").stat() if node.startswith(b"/dev/") else None
    except OSError:
        return None
    return DevNum(os.major(found.st_rdev), os.minor(found.st_rdev)) if found and stat.S_ISBLK(found.st_mode) else None


def writable_loop_files(root: Path) -> set[str]:
    """List the paths that a loop device holds open for writing. Raises nothing."""
    found = set()
    for loop in (root / "sys/block").glob("loop*"):
        with suppress(OSError):  # it has no file, or has just lost it
            if content(f"{loop}/ro").strip() == b"0":
                found.add(os.fsdecode(content(f"{loop}/loop/backing_file").rstrip(b"\n").removesuffix(b" (deleted)")))
    return found


def read_arguments(root: Path, tid: int) -> list[str]:
    """Read a task's command line; nothing if it is gone. Raises nothing."""
    try:
        return [*map(os.fsdecode, content(f"{root}/proc/{tid}/cmdline").split(b"\0")[:MAX_ARGUMENTS])]
    except OSError:
        return []
