# SPDX-License-Identifier: GPL-2.0-or-later
"""Tracks the leases of this node that no late write can end or weaken. No I/O.

A write may be carried out long after its sender gave up. So a token is uncertain once a write against it is sent, and
no answer to another call changes that. The next grant writes the lease under a new token, and the late write misses it.

The writes of an earlier daemon are not known here. Each store's adoption makes them fail.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Lease


class ConfirmedTokens:
    """The confirmed and the uncertain tokens of one process.

    A lease may be granted again without a write only if ``tokens`` has its token.
    """

    def __init__(self) -> None:
        self.tokens: dict[ResourceId, int] = {}
        self._uncertain: dict[ResourceId, set[int]] = {}

    def knows(self, resource: ResourceId, token: int) -> bool:
        """Return True if this token is confirmed or uncertain. A use may depend on it in both cases."""
        return self.tokens.get(resource) == token or token in self._uncertain.get(resource, ())

    def mark_uncertain(self, resource: ResourceId, token: int) -> None:
        """Note a write that can end or weaken this lease."""
        if self.tokens.get(resource, 0) <= token:
            self.tokens.pop(resource, None)
        self._uncertain.setdefault(resource, set()).add(token)

    def confirm(self, leases: Iterable[Lease]) -> None:
        """Note the answer to a grant or an adoption. Later calls may have overtaken it."""
        for lease in leases:
            resource = lease.resource
            uncertain = self._uncertain.get(resource, set())
            if lease.token not in uncertain:
                self.tokens[resource] = max(lease.token, self.tokens.get(resource, 0))
            for token in [token for token in uncertain if token < lease.token]:
                self.forget([resource], token)

    def forget(self, resources: Iterable[ResourceId], token: int) -> None:
        """Forget a token that the store does not have any more. Every job may lease a new name."""
        for resource in resources:
            if left := self._uncertain.pop(resource, set()) - {token}:
                self._uncertain[resource] = left
