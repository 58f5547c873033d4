# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``evict`` and ``evict-status``, on which fence_enforcer stands."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.fence import Access, Fence
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.manager_names import ManagerNames
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import BadConfiguration, EnforcerError, UsageError


class EvictVerbs:
    """Each raises EnforcerError with what helps."""

    def __init__(self, reservations: Reservations, store: LeaseStore, luns: ReservedLuns) -> None:
        self._store = store
        self._reservations, self._luns, self._fence = reservations, luns, Fence(reservations, store, luns.missed)

    async def evict(self, request: Mapping[str, object]) -> Answer:
        """Answer only when the ``node`` is proven unable to write. It goes on if the peer goes away."""
        node = await self._node(request)
        return _told(node, await self._fence.evict(node))

    async def status(self, request: Mapping[str, object]) -> Answer:
        """Tell where the ``node`` may write. Without one, only see that this node could evict."""
        if "node" in request:
            node = await self._node(request)
            return _told(node, await self._fence.access(node))
        self._must_reserve()
        await self._reservations.rosters.all()
        return {}

    async def _node(self, request: Mapping[str, object]) -> str:
        """Find the node by either of its names. With ``by_manager``, the cluster manager's name comes first."""
        node = request.get("node")
        if not isinstance(node, str) or not node:
            raise UsageError("a node is needed", hint="enforcer node list shows the names")
        self._must_reserve()
        records, names = await self._store.nodes(), ManagerNames()
        if request.get("by_manager") is not True and any(each.holder.node == node for each in records):
            return node
        names.learn(records)
        if why := names.ambiguity(node):
            raise EnforcerError(f"nobody is evicted, because {why}", hint="enforcer status has the remedy")
        meant = names.nodes(node)
        live = [each.holder.node for each in records if each.live and each.holder.node in meant]
        return next(iter(live or meant), node)  # a boot that was renamed has two

    def _must_reserve(self) -> None:
        if self._luns.none or not self._reservations.wanted:
            hint = "set [lost] reservation; enforcer reservation test DEVICE prints it"
            raise BadConfiguration("this node reserves no LUN, so it can evict nobody", hint=hint)


def _told(node: str, access: Access) -> Answer:
    return {"node": node, "off": access.off, "evicted": list(access.evicted), "open": access.open}
