# SPDX-License-Identifier: GPL-2.0-or-later
"""How this node stands with the lease store, as the daemon's last look at it left it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class StoreState:
    """Written by the daemon's reconciler, read by everybody else."""

    trouble: str = ""  # what is wrong with the store, or ""
    adopted: bool = False  # the leases that this boot held before the daemon started are known
    stopped: bool = False  # it answers, but went back in time
    no_session: bool = False  # it answers, but this node has no live session
