# SPDX-License-Identifier: GPL-2.0-or-later
"""The releases that this one can replace, and can share disks with."""

from __future__ import annotations

UPGRADE_FIRST = "upgrade all nodes to 0.6.0 first"
_TOO_OLD = tuple(f"0.{minor}." for minor in range(6))


def is_too_old(version: str) -> bool:
    """Check that a version is from before 0.6.0. One that cannot be read is not."""
    return version.startswith(_TOO_OLD)
