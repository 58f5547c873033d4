# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether the disk of the leases is reached by one path of a multipath map.

At boot, udev gives a LUN's links to its first path, and to the map only when multipathd has created it. sanlock keeps
the device that it has opened at the join. Each new path can get the links, and it does so before udev writes its record
(udev_event_execute_rules in src/udev/udev-event.c).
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
        """Name the path to which a device's name leads, if multipath claims it or udev has not told yet; else ""."""
        name = Path(os.path.realpath(device)).name
        disk = self._disk(name)
        return name if self._awaits_record(disk) or self._is_claimed(disk) else ""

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

    def _record(self, disk: Path) -> Path:
        return self._root / f"run/udev/data/b{_content(disk / 'dev').decode().strip()}"

    def _awaits_record(self, disk: Path) -> bool:
        """Return True if udev has records, but none yet of this disk, which may be a path."""
        record = self._record(disk)
        may_be_path = disk.exists() and not _names(disk / "slaves")
        return may_be_path and record.parent.is_dir() and not record.exists()

    def _is_claimed(self, disk: Path) -> bool:
        if _CLAIMED.intersection(_content(self._record(disk)).splitlines()):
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
