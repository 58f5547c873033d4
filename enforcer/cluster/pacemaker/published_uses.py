# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the uses that other nodes have published, for the verdicts on the store sqlite, and remembers them for a start.

A use that has held a start up ends only by a new value, or when its node is offline. A value also vanishes when its
node is lost, a moment before Pacemaker's state shows that this node must be fenced.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from enforcer.cluster.pacemaker import uses_elsewhere
from enforcer.cluster.pacemaker.node_uses import Attribute, Uses
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState
from enforcer.cluster.view import Opinion, Stance, Use
from enforcer.model.deadlines import ROUND_S
from enforcer.util.clock import boot_ns

_ANSWER_S = 4.0
_TOLD_S = 2 * ROUND_S  # another node tells within this time that a use has ended
_FORGET_S = 15.0  # after the last request of a start


class MayBeOver(Opinion):
    """An objection to a start that has just begun. The old node may not have told of its stop yet."""

    __slots__ = ()


@dataclass(slots=True)
class _Start:
    began_s: float
    asked_s: float = 0.0
    uses: Uses = field(default_factory=dict)
    clear_in: ClusterState | None = None  # ``uses`` were read after this look, and were not in the way


class PublishedUses:
    """Used on one loop."""

    def __init__(self, attribute: Attribute) -> None:
        self._attribute = attribute
        self._starts: dict[tuple[int, str], _Start] = {}  # by agent and resource

    async def added_to(self, opinion: Opinion, picture: Picture, use: Use) -> Opinion:
        """Return an objection to a start, better advice, or the opinion as it is."""
        if not opinion.objects and (resource := uses_elsewhere.exclusive_start(picture, use)):
            return await self._against_start(picture, use, resource) or opinion
        if use.tid and uses_elsewhere.needs_store(picture, use, opinion):
            return uses_elsewhere.with_way_by_hand(picture, use, opinion, await self._read(use))
        return opinion

    async def _against_start(self, picture: Picture, use: Use, resource: str) -> Opinion | None:
        now_s = boot_ns() / 1e9
        self._starts = {key: each for key, each in self._starts.items() if now_s - each.asked_s < _FORGET_S}
        start = self._starts.setdefault((picture.caller.pid, resource), _Start(now_s))
        start.asked_s = now_s
        fresh = start.uses if start.clear_in is picture.state else await self._read(use)
        start.uses |= fresh
        found = uses_elsewhere.user(picture, use, start.uses)
        start.clear_in = None if found else picture.state
        if found is None:
            return None
        node, disk = found
        said = f"{node} still uses {disk}, so {resource} cannot start here"
        remedy = (
            f"end that use on {node}, which enforcer uses shows; then: crm_resource --resource {resource} --cleanup"
        )
        # If the value has vanished, only a new look at Pacemaker can tell whether its node has left in good order.
        kind = MayBeOver if now_s - start.began_s < _TOLD_S and uses_elsewhere.user(picture, use, fresh) else Opinion
        return kind(Stance.OBJECTS, said, remedy, node, resource, may_pass=True, is_for_agent=True)

    async def _read(self, use: Use) -> Uses:
        """A program that hangs must leave time for the verdict."""
        return await self._attribute.uses(min(_ANSWER_S, use.budget_s / 2) if use.budget_s > 0 else _ANSWER_S)
