# SPDX-License-Identifier: GPL-2.0-or-later
"""The facts of this node's session in etcd, which can be read without a client of etcd."""

from __future__ import annotations

from dataclasses import dataclass

NO_SESSION = "this node has no live session in the lease store"
SLACK_S = 2.0  # beyond its TTL: etcd checks for expired leases twice a second, a new leader extends them


@dataclass(frozen=True, slots=True)
class SessionFacts:
    """The facts that a lease store needs to make its writes conditional on the session."""

    lease_id: int
    create_revision: int
    ttl_s: int
