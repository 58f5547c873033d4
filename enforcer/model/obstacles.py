# SPDX-License-Identifier: GPL-2.0-or-later
"""Obstacles: the lasting reasons for which a node could not take over a disk that another node holds."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from enforcer.model.lease import Lease


class ObstacleCause(StrEnum):
    """The kinds of obstacles. Their values are published."""

    POLICY = "policy"  # the policy refuses the use
    OUTDATED = "outdated"  # a stack on the disk is outdated
    DISK = "disk"  # a disk of the stack is missing, unreachable, or known by an old size
    MAP = "map"  # the map of a volume cannot follow its group
    SELF_FENCING = "self-fencing"  # the node has a cut or a watchdog, and the lease promises none
    RESERVATION = "reservation"  # the node reserves the LUN, and the holder has not
    EVICTION = "eviction"  # the holder has reserved the LUN, and the node could not evict it
    AGENT = "agent"  # the node has fence agents, but none for the holder


class Obstacle(NamedTuple):
    """One obstacle. ``cause`` may be of a later version, and a small store drops the later fields."""

    resource: str
    holder: str
    cause: str
    why: str = ""
    remedy: str = ""
    use: str = ""  # the volume or the mount point, by which people know the disk

    @classmethod
    def for_lease(cls, lease: Lease, cause: ObstacleCause, why: str, remedy: str) -> Obstacle:
        use = lease.facts.get("volume") or lease.facts.get("target", "")
        return cls(str(lease.resource), lease.holder.node, cause, why, remedy, use)

    @property
    def disk(self) -> str:
        return f"{self.resource} ({self.use})" if self.use else self.resource
