# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store of a node that does not know its cluster.

The daemon guards, and refuses as in an outage.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from enforcer.model.lease import Claim, Denied, LeaseStatus
from enforcer.util.errors import StoreUnavailable


class NoStore:
    """A LeaseStore that never answers."""

    def __init__(self, name: str, reason: str, remedy: str) -> None:
        self.name = name
        self.ttl_s: float | None = None
        self.gone_after_s = 0.0
        self._reason = reason
        self._remedy = remedy

    async def open(self) -> None:
        """There is nothing to open."""

    async def close(self) -> None:
        """There is nothing to close."""

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Denied:
        return Denied(LeaseStatus.UNKNOWN, self._reason, remedy=self._remedy)

    async def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise StoreUnavailable(self._reason, hint=self._remedy)

    release = leases = last_grants = fences = nodes = publish = fence_confirm = adopt = forget_old_boots = _refuse
