# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``evict`` and ``evict-status``, which fence_enforcer uses."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.fence import NodeAccess, ReservationFence
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.manager_names import ManagerNames
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import BadConfiguration, EnforcerError, UsageError


class EvictVerbs:
    """Handlers of ``evict`` and ``evict-status``. Each raises EnforcerError with a hint."""

    def __init__(self, reservations: Reservations, store: LeaseStore, luns: ReservedLuns) -> None:
        self._store = store
        self._reservations, self._luns, self._fence = (
            reservations,
            luns,
            ReservationFence(reservations, store, luns.missed),
        )

    async def evict(self, request: Mapping[str, object]) -> Answer:
        """Evict the ``node``, and answer only when it is proven unable to write.

        The eviction goes on if the client disconnects.
        """
        node = await self._find_node(request)
        return _describe_access(node, await self._fence.evict(node))

    async def status(self, request: Mapping[str, object]) -> Answer:
        """Report where the ``node`` may write. Without one, only check that this node could evict."""
        if "node" in request:
            node = await self._find_node(request)
            return _describe_access(node, await self._fence.access(node))
        self._require_reservations()
        await self._reservations.rosters.read_all()
        return {}

    async def _find_node(self, request: Mapping[str, object]) -> str:
        """Find the node by either of its names. With ``by_manager``, the cluster manager's name comes first."""
        node = request.get("node")
        if not isinstance(node, str) or not node:
            raise UsageError("a node is needed", hint="enforcer node list shows the names")
        self._require_reservations()
        records, names = await self._store.nodes(), ManagerNames()
        if request.get("by_manager") is not True and any(each.holder.node == node for each in records):
            return node
        names.update(records)
        if why := names.ambiguity(node):
            raise EnforcerError(f"nobody is evicted, because {why}", hint="enforcer status has the remedy")
        meant = names.nodes(node)
        live = [each.holder.node for each in records if each.live and each.holder.node in meant]
        return next(iter(live or meant), node)  # a boot that was renamed has two

    def _require_reservations(self) -> None:
        if self._luns.is_empty or not self._reservations.is_enabled:
            hint = "set [lost] reservation; enforcer reservation test DEVICE prints it"
            raise BadConfiguration("this node reserves no LUN, so it can evict nobody", hint=hint)


def _describe_access(node: str, access: NodeAccess) -> Answer:
    return {"node": node, "off": access.is_off, "evicted": list(access.evicted), "open": access.open}
