# SPDX-License-Identifier: GPL-2.0-or-later
"""Groups of the system."""

from __future__ import annotations

import grp


def group_id(name: str) -> int | None:
    """Look up the number of a group; None if there is no such group."""
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        return None
