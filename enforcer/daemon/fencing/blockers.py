# SPDX-License-Identifier: GPL-2.0-or-later
"""What can be done about a node that has a lease which is wanted here: see whether it was fenced, or have it fenced."""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.daemon.fencing.fences import Fences
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.model.lease import Denied, HeldLease


class InTheWay:
    """For whoever asks for leases without a rule that says how."""

    def __init__(self, fencings: ManagerFencings, fences: Fences) -> None:
        self._fencings, self._fences = fencings, fences

    async def freed(self, blocking: Iterable[HeldLease]) -> bool:
        """True if somebody was fenced by the cluster manager: it is worth to ask again at once."""
        return await self._fencings.freed(blocking)

    def explain(self, denied: Denied) -> Denied:
        """With what is known of the holder, and what helps. Perhaps a fence agent begins its work now."""
        return self._fences.on_demand(self._fencings.explain(denied))
