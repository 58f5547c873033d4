# SPDX-License-Identifier: GPL-2.0-or-later
"""Handles a node that holds a lease wanted here: checks whether it was fenced, or fences it."""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.model.lease import Denied, HeldLease


class BlockerHandler:
    """Handles blocking nodes for callers that request leases without a policy rule."""

    def __init__(self, fencings: ManagerFencings, fencer: Fencer) -> None:
        self._fencings, self._fencer = fencings, fencer

    async def check_fenced(self, blocking: Iterable[HeldLease]) -> bool:
        """Return True if the cluster manager has fenced a blocker, so that a retry may succeed at once."""
        return await self._fencings.check_fenced(blocking)

    def explain(self, denied: Denied) -> Denied:
        """Add the holder's state and a remedy to the refusal. This may start a fence agent."""
        return self._fencer.fence_blockers(self._fencings.explain(denied))
