# SPDX-License-Identifier: GPL-2.0-or-later
"""Device nodes, and which device a file stands for."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage.sysfs import link_of, read_uevent


def number_of(info: os.stat_result) -> DevNum | None:
    """Return the device that a block node stands for, or None if the file is no block node."""
    if not stat.S_ISBLK(info.st_mode):
        return None
    return DevNum(os.major(info.st_rdev), os.minor(info.st_rdev))


def filesystem_of(info: os.stat_result) -> DevNum:
    """Return the device of a file's filesystem (``st_dev``); major 0 if it has none of its own."""
    return DevNum(os.major(info.st_dev), os.minor(info.st_dev))


def below_root(root: Path, path: bytes) -> Path:
    """Resolve an absolute path of any bytes below ``root``."""
    return root / os.fsdecode(path).lstrip("/")


def devname(root: Path, dev: DevNum) -> str | None:
    """Return the path of the devtmpfs node below ``root``, or None if the device has none.

    Raises Unreadable.
    """
    name = read_uevent(link_of(root, dev)).get("DEVNAME")
    if not name or ".." in name.split("/"):
        return None
    return f"{str(root).rstrip('/')}/dev/{name.removeprefix('/dev/').lstrip('/')}"
