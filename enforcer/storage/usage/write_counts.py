# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's count of the sectors that this node has changed on a device.

See Documentation/block/stat.rst.
"""

from __future__ import annotations

from pathlib import Path

from enforcer.model.disks.resource import DevNum

_WRITTEN, _DISCARDED = 6, 13  # fields of "stat"; a flush adds to neither


class WriteCounts:
    """Reads the counts from sysfs, and never waits for a disk."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def changed_sectors(self, dev: DevNum) -> int | None:
        """Return the number of written and discarded sectors; None if the device is gone."""
        try:
            fields = (self._root / f"sys/dev/block/{dev}/stat").read_bytes().split()
            return int(fields[_WRITTEN]) + int(fields[_DISCARDED])
        except (OSError, ValueError, IndexError):
            return None


class WrittenDevices:
    """Finds the devices that were written to between two reads of /proc/diskstats.

    It never waits for a disk.
    """

    def __init__(self, root: Path) -> None:
        self._file = root / "proc/diskstats"
        self._lines: set[bytes] = set()

    def since_last_call(self) -> set[DevNum]:
        """Return the devices that were written to since the last call.

        Only the lines that have changed are parsed. A device that is new is left out. Raises OSError.
        """
        before = self._lines
        self._lines = set(self._file.read_bytes().splitlines())
        old = dict(map(_parse_line, before - self._lines))
        return {
            dev for dev, count in map(_parse_line, self._lines - before if old else ()) if count > old.get(dev, count)
        }


def _parse_line(line: bytes) -> tuple[DevNum, int]:
    major, minor, _name, *fields = line.split()
    return DevNum(int(major), int(minor)), int(fields[_WRITTEN]) + int(fields[_DISCARDED])
