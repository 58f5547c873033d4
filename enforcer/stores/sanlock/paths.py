# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether the disk of the leases is reached by one path of a multipath map.

At boot, udev gives a LUN's links to its first path, and to the map only when multipathd has created it. sanlock keeps
the device that it has opened at the join.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

_CLAIMED = {b"E:DM_MULTIPATH_DEVICE_PATH=1", b"E:DM_MULTIPATH_DEVICE_PATH=2"}  # 2: it waits for a second path


class MultipathLookup:
    """The block devices below ``root``. Nothing here opens one, or raises."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def claimed_path(self, device: str) -> str:
        """Name the path to which a device's name leads, if multipath claims that path; else ""."""
        name = Path(os.path.realpath(device)).name
        return name if self._is_claimed(self._disk(name)) else ""

    def opened_by(self, pid: int, device: str) -> str:
        """Name a claimed path of the device's LUN that this process has open, or ""."""
        paths = self._bottom_disks(self._disk(Path(os.path.realpath(device)).name))
        with contextlib.suppress(OSError):
            for descriptor in (self._root / f"proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    name = descriptor.readlink().name
                    if (disk := self._disk(name)) in paths and self._is_claimed(disk):
                        return name
        return ""

    def _disk(self, name: str) -> Path:
        place = Path(os.path.realpath(self._root / "sys/class/block" / name))
        return place.parent if _content(place / "partition") else place

    def _bottom_disks(self, disk: Path) -> set[Path]:
        return {low for slave in _names(disk / "slaves") for low in self._bottom_disks(self._disk(slave))} or {disk}

    def _is_claimed(self, disk: Path) -> bool:
        number = _content(disk / "dev").decode().strip()
        if _CLAIMED.intersection(_content(self._root / f"run/udev/data/b{number}").splitlines()):
            return True
        return any(_content(self._disk(name) / "dm/uuid").startswith(b"mpath-") for name in _names(disk / "holders"))


def _names(folder: Path) -> list[str]:
    try:
        return [each.name for each in folder.iterdir()]
    except OSError:
        return []


def _content(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError:
        return b""
