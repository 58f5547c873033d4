# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases that are kept without a use, here and on other nodes, each with its reason. No verdict goes by them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from enforcer.model.escape import for_terminal
from enforcer.model.kept import Kept
from enforcer.model.lease import HeldLease, Lease, Liveness
from enforcer.workflow.leasing.holdings import Holdings


def _key(lease: Lease) -> str:
    """With the token, a reason cannot outlive its lease."""
    return f"{lease.token}:{lease.resource}"


class KeptLeases:
    """``releases.py`` finds the reasons of this node. Those of other nodes come with what they publish."""

    def __init__(self, held: Holdings) -> None:
        self._held = held
        self.published_by: Mapping[str, Mapping[str, str]] = {}  # node -> its :meth:`to_publish`

    def here(self) -> list[tuple[Lease, Kept]]:
        """List those of this node."""
        return [(held.lease, held.kept) for held in self._held.values() if held.kept]

    def to_publish(self) -> dict[str, str]:
        return {_key(lease): kept.why for lease, kept in self.here()}

    def why(self, held: HeldLease) -> str:
        """Say why a lease in the store is kept without a use, or ""."""
        mine = self._held.get(held.lease.resource)
        if mine is not None and mine.lease.token == held.lease.token:
            return mine.kept.why if mine.kept else ""
        told = self.published_by.get(held.lease.holder.node, {}) if held.liveness is Liveness.LIVE else {}
        return for_terminal(told.get(_key(held.lease), ""))

    def explain(self, reason: str, blocking: Iterable[HeldLease]) -> str:
        """Add to the reason of a refusal why a lease in the way is kept."""
        for held in blocking:
            if why := self.why(held):
                return f"{reason}; {sentence(held.lease, why)}"
        return reason


def sentence(lease: Lease, why: str) -> str:
    """Say it to people."""
    return f"{lease.holder.node} keeps {lease.resource} without a use: {why}"
