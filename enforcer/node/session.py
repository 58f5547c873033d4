# SPDX-License-Identifier: GPL-2.0-or-later
"""What everybody on this node may know of its session in etcd. Who only reads it needs no client of etcd."""

from __future__ import annotations

from dataclasses import dataclass

NO_SESSION = "this node has no live session in the lease store"
SLACK_S = 2.0  # beyond its TTL: etcd looks for expired leases twice a second, a new leader extends them


@dataclass(frozen=True, slots=True)
class SessionFacts:
    """What a lease store needs to hang its compares on the session."""

    lease_id: int
    create_revision: int
    ttl_s: int
