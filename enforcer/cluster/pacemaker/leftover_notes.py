# SPDX-License-Identifier: GPL-2.0-or-later
"""Holds a start up while a node that Pacemaker has left shuts its leftover down, on the store sqlite.

Nothing can delay Pacemaker's exit, and a node's list of uses goes with it. So a node with a leftover also notes it in a
private attribute of each *other* node, and withdraws that once the filesystem is shut down. If Pacemaker has left it by
then, it cannot withdraw anything. The start then waits for as long as that work may take, and is not refused.
"""

from __future__ import annotations

from enforcer.cluster.pacemaker import uses_elsewhere
from enforcer.cluster.pacemaker.node_uses import Attribute
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.published_uses import MayBeOver
from enforcer.cluster.view import Opinion, Stance, Use
from enforcer.model.disks.resource import Resources
from enforcer.util.clock import boot_ns

NAME = "enforcer-leftovers"
SYNC_S = 5.0  # then a leftover is shut down without the rest of its sync
_WAIT_S = SYNC_S + 4.0  # the old node must also notice that Pacemaker has gone, and cut the disk
_ANSWER_S = 2.0
_FORGET_S = 60.0


class LeftoverWait:
    """Used on one loop."""

    def __init__(self, attribute: Attribute) -> None:
        self._attribute = attribute
        self._since_s: float | None = None

    async def added_to(self, opinion: Opinion, picture: Picture, use: Use) -> Opinion:
        """Return a passing objection to a start, or the opinion as it is."""
        me, members = picture.me, picture.state.members
        if opinion.objects or me is None or all(each.online and not each.leaving for each in members):
            return opinion
        if not (resource := uses_elsewhere.exclusive_start(picture, use)):
            return opinion
        noted = (await self._attribute.uses(_ANSWER_S)).get(me.name, frozenset())
        if not any(map(Resources(use.resources).meet, noted)):
            return opinion
        now_s = boot_ns() / 1e9
        if self._since_s is None or now_s - self._since_s > _FORGET_S:
            self._since_s = now_s
        if now_s - self._since_s < _WAIT_S:
            said = f"a node that Pacemaker has left is shutting the filesystem of {resource} down"
            return MayBeOver(Stance.OBJECTS, said, "try again", resource=resource, may_pass=True, is_for_agent=True)
        await self._attribute.update("", _ANSWER_S)
        self._since_s = None
        return opinion
