# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's count of the sectors that this node has changed on a device (Documentation/block/stat.rst)."""

from __future__ import annotations

from pathlib import Path

from enforcer.model.resource import DevNum

_WRITTEN, _DISCARDED = 6, 13  # fields of "stat"; a flush adds to neither


class WriteCounts:
    """Reads sysfs, and never waits for a disk."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def of(self, dev: DevNum) -> int | None:
        """None if the device is gone."""
        try:
            fields = (self._root / f"sys/dev/block/{dev}/stat").read_bytes().split()
            return int(fields[_WRITTEN]) + int(fields[_DISCARDED])
        except (OSError, ValueError, IndexError):
            return None
