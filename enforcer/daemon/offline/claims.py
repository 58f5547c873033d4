# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the uses of a device that no list shows, such as ZFS or a filesystem after a lazy umount."""

from __future__ import annotations

from pathlib import Path

from enforcer.kernel.tables import open_pinned
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.exclusive_open import probe_exclusive
from enforcer.util.errors import EnforcerError


def is_claimed(disks: DiskAccess, pins: Path, dev: DevNum) -> bool:
    """Return True if a device is claimed, or if that is uncertain.

    A gate that is in force would take an exclusive open for a use, so its counts are read instead.
    """
    if not (pins / "maps").exists():
        return probe_exclusive(disks, dev) is not False
    try:
        tables = open_pinned(pins)
        counts = tables.ledger.get(dev.to_kernel())
    except (EnforcerError, OSError):
        return True
    return counts is not None and (counts.uses > counts.unpermitted or counts.inflight > 0)
