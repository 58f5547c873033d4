# SPDX-License-Identifier: GPL-2.0-or-later
"""The rule for when a store may forget a node, which all stores share."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol, runtime_checkable

from enforcer.model.lease import HeldLease, Holder, Lease, Liveness, NodeRecord
from enforcer.stores.refusals import fence_command
from enforcer.util.errors import EnforcerError, FencingHint, NodeLive

# Not SILENT: a takeover by the clock must also bar the boot, which could otherwise come back with a new deadline.
_OVER = (Liveness.FENCED, Liveness.REBOOTED)


@runtime_checkable
class RetiresNodes(Protocol):
    """A store that can forget a node."""

    async def retire(self, node: str) -> str | None:
        """Forget which LUNs the node saw.

        It may return a sentence on what is left for the administrator to do.

        Raises as :func:`check_retire` does, and StoreUnavailable.
        """


def check_retire(node: str, me: Holder, nodes: Collection[NodeRecord], leases: Collection[HeldLease]) -> list[Lease]:
    """Return the node's leases, which go with it. Raises EnforcerError unless it is gone and proven silent."""
    held = [each for each in leases if each.lease.holder.node == node]
    records = [each for each in nodes if each.holder.node == node]
    if node == me.node:
        raise EnforcerError("a node cannot retire itself", hint="stop its daemons, and run this on another node")
    if not held and not records:
        raise EnforcerError(f"the lease store knows no node {node}", hint="enforcer node list")
    if any(record.live for record in records):
        raise NodeLive(
            f"{node} is live: it has a session",
            hint="run enforcer drain there, switch it off or stop its daemons, and wait until its session has ended",
        )
    if kept := [each.lease for each in held if each.liveness not in _OVER]:
        commands = "; ".join(dict.fromkeys(fence_command(lease.holder) for lease in kept))
        raise EnforcerError(
            f"{node} still holds {kept[0].resource}, and may still write", hint=FencingHint(commands, node)
        )
    return [each.lease for each in held]
