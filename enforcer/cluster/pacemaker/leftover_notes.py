# SPDX-License-Identifier: GPL-2.0-or-later
"""Delays a start while a node that Pacemaker has left shuts its leftover down, on the store sqlite.

Nothing can delay Pacemaker's exit, and a node's list of uses goes with it. So a node with a leftover also notes it in a
private attribute of each *other* node, and withdraws that once the filesystem is shut down. If Pacemaker has left it by
then, it cannot withdraw anything. The start then waits for as long as that work may take, and is not refused.
"""

from __future__ import annotations

from enforcer.cluster.pacemaker import uses_elsewhere
from enforcer.cluster.pacemaker.node_uses import NodeAttribute
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.published_uses import TransientObjection
from enforcer.cluster.view import Opinion, OpinionKind, UseQuery
from enforcer.model.disks.resource import ResourceSet
from enforcer.util.clock import boot_ns

NAME = "enforcer-leftovers"
SYNC_S = 5.0  # then a leftover is shut down without the rest of its sync
_WAIT_S = SYNC_S + 4.0  # the old node must also notice that Pacemaker has gone, and cut the disk
_TIMEOUT_S = 2.0
_FORGET_S = 60.0


class LeftoverWait:
    """Delays a start for another node's leftover. It belongs to one event loop."""

    def __init__(self, attribute: NodeAttribute) -> None:
        self._attribute = attribute
        self._since_s: float | None = None

    async def amend(self, opinion: Opinion, context: ClusterContext, use: UseQuery) -> Opinion:
        """Return a transient objection to a start, or the opinion as it is."""
        me, members = context.me, context.state.members
        if opinion.objects or me is None or all(each.online and not each.leaving for each in members):
            return opinion
        if not (resource := uses_elsewhere.exclusive_start(context, use)):
            return opinion
        noted = (await self._attribute.uses(_TIMEOUT_S)).get(me.name, frozenset())
        if not any(map(ResourceSet(use.resources).overlaps, noted)):
            return opinion
        now_s = boot_ns() / 1e9
        if self._since_s is None or now_s - self._since_s > _FORGET_S:
            self._since_s = now_s
        if now_s - self._since_s < _WAIT_S:
            message = f"a node that Pacemaker has left is shutting the filesystem of {resource} down"
            return TransientObjection(
                OpinionKind.OBJECTS, message, "try again", resource=resource, may_pass=True, is_for_agent=True
            )
        await self._attribute.update("", _TIMEOUT_S)
        self._since_s = None
        return opinion
