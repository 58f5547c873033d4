# SPDX-License-Identifier: GPL-2.0-or-later
"""Knows which leases of this node no late write can end or weaken. No I/O.

A write may be carried out long after its sender gave up. So a token is in doubt once a write against it is sent, and no
answer to another call ends that doubt. The next grant writes the lease under a new token, and the late write misses it.

The writes of an earlier daemon are not known here. Each store's adoption makes them fail.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Lease


class SureTokens:
    """One process's. A lease may be granted again without a write only if ``tokens`` has its token."""

    def __init__(self) -> None:
        self.tokens: dict[ResourceId, int] = {}
        self._doubted: dict[ResourceId, set[int]] = {}

    def knows(self, resource: ResourceId, token: int) -> bool:
        """Tell whether this token is sure or in doubt. A use may stand on it in both cases."""
        return self.tokens.get(resource) == token or token in self._doubted.get(resource, ())

    def doubt(self, resource: ResourceId, token: int) -> None:
        """Note a write that can end or weaken this lease."""
        if self.tokens.get(resource, 0) <= token:
            self.tokens.pop(resource, None)
        self._doubted.setdefault(resource, set()).add(token)

    def confirm(self, leases: Iterable[Lease]) -> None:
        """Note the answer to a grant or an adoption. Later calls may have overtaken it."""
        for lease in leases:
            resource = lease.resource
            doubted = self._doubted.get(resource, set())
            if lease.token not in doubted:
                self.tokens[resource] = max(lease.token, self.tokens.get(resource, 0))
            for token in [token for token in doubted if token < lease.token]:
                self.ended([resource], token)

    def ended(self, resources: Iterable[ResourceId], token: int) -> None:
        """Forget a token that the store does not have any more. Every job may lease a new name."""
        for resource in resources:
            if left := self._doubted.pop(resource, set()) - {token}:
                self._doubted[resource] = left
