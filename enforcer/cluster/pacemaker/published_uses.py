# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the uses that other nodes have published, for the verdicts on the store sqlite.

It remembers them for the start of a resource.

A use that has held a start up ends only by a new value, or when its node is offline. A value also vanishes when its
node is lost, a moment before Pacemaker's state shows that this node must be fenced.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from enforcer.cluster.pacemaker import uses_elsewhere
from enforcer.cluster.pacemaker.node_uses import NodeAttribute, UsesByNode
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState
from enforcer.cluster.view import Opinion, OpinionKind, UseQuery
from enforcer.model.deadlines import ROUND_S
from enforcer.util.clock import boot_ns

_TIMEOUT_S = 4.0
_PUBLISH_DELAY_S = 2 * ROUND_S  # another node publishes within this time that a use has ended
_FORGET_S = 15.0  # after the last request of a start


class TransientObjection(Opinion):
    """An objection to a start that has just begun. The old node may not have published its stop yet."""

    __slots__ = ()


@dataclass(slots=True)
class _PendingStart:
    began_s: float
    asked_s: float = 0.0
    uses: UsesByNode = field(default_factory=dict)
    clear_in: ClusterState | None = None  # ``uses`` were read after this read of Pacemaker, and did not block


class PublishedUses:
    """Checks a use against those that other nodes have published. It belongs to one event loop."""

    def __init__(self, attribute: NodeAttribute) -> None:
        self._attribute = attribute
        self._starts: dict[tuple[int, str], _PendingStart] = {}  # by agent and resource

    async def amend(self, opinion: Opinion, context: ClusterContext, use: UseQuery) -> Opinion:
        """Return an objection to a start, better advice, or the opinion as it is."""
        if not opinion.objects and (resource := uses_elsewhere.exclusive_start(context, use)):
            return await self._against_start(context, use, resource) or opinion
        if use.tid and uses_elsewhere.needs_store(context, use, opinion):
            return uses_elsewhere.with_manual_advice(context, use, opinion, await self._read(use))
        return opinion

    async def _against_start(self, context: ClusterContext, use: UseQuery, resource: str) -> Opinion | None:
        now_s = boot_ns() / 1e9
        self._starts = {key: each for key, each in self._starts.items() if now_s - each.asked_s < _FORGET_S}
        start = self._starts.setdefault((context.caller.pid, resource), _PendingStart(now_s))
        start.asked_s = now_s
        fresh = start.uses if start.clear_in is context.state else await self._read(use)
        start.uses |= fresh
        found = uses_elsewhere.find_other_user(context, use, start.uses)
        start.clear_in = None if found else context.state
        if found is None:
            return None
        node, disk = found
        message = f"{node} still uses {disk}, so {resource} cannot start here"
        remedy = (
            f"end that use on {node}, which enforcer uses shows; then: crm_resource --resource {resource} --cleanup"
        )
        # If the value has vanished, only a new read of Pacemaker can show whether its node has left in good order.
        kind = (
            TransientObjection
            if now_s - start.began_s < _PUBLISH_DELAY_S and uses_elsewhere.find_other_user(context, use, fresh)
            else Opinion
        )
        return kind(OpinionKind.OBJECTS, message, remedy, node, resource, may_pass=True, is_for_agent=True)

    async def _read(self, use: UseQuery) -> UsesByNode:
        """Read the published uses, with a timeout that leaves time for the verdict."""
        return await self._attribute.uses(min(_TIMEOUT_S, use.budget_s / 2) if use.budget_s > 0 else _TIMEOUT_S)
