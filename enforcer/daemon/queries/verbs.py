# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``status`` and ``who``. They only look, and may be slow: no verdict waits for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from enforcer.cluster.store import LeaseStore, look, look_nearby
from enforcer.cluster.view import ClusterView
from enforcer.daemon.control import Answer
from enforcer.daemon.fencing.fence_verbs import FenceVerbs as FenceVerbs  # its place in 0.2.0
from enforcer.daemon.queries.own_devices import OwnDevices, by_lun
from enforcer.daemon.reporting import report
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import Holder
from enforcer.model.volumes import WISHES
from enforcer.workflow.inspection.layers import compare
from enforcer.workflow.leasing.conflicts import Conflicts
from enforcer.workflow.portions import in_portions

Unasked = Callable[[], Awaitable[list[str]]]  # names the disks that one node guards and another does not


class Status:
    """The verb ``status``: how the daemon, the kernel, the store and the keeper are."""

    def __init__(self, view: ClusterView, *sections: Callable[[], Answer]) -> None:
        """Each section is one part of the answer."""
        self._view, self._sections = view, sections

    async def answer(self, _request: Mapping[str, object]) -> Answer:
        """All sections, and what the cluster manager says."""
        told: Answer = {"cluster": await _cluster(self._view)}
        for section in self._sections:
            told |= section()
        return told


class Who:
    """The verb ``who``: every lease, node and device, side by side."""

    def __init__(
        self,
        me: Holder,
        own: OwnDevices,
        store: LeaseStore,
        view: ClusterView,
        conflicts: Conflicts,
        unasked: Unasked | None = None,
    ) -> None:
        self._unasked = unasked
        self._me, self._own, self._store, self._view, self._conflicts = me, own, store, view, conflicts

    async def answer(self, _request: Mapping[str, object]) -> Answer:  # the argument's name is released
        """A silent store hides no device. With ``nearby``, the store may leave out what does not concern this node."""
        own, trouble = self._own, ""
        try:
            now = await (look_nearby if _request.get("nearby") is True else look)(self._store)
            stored, nodes = await now.leases(), await now.nodes()
            stored = tuple(held for held in stored if held.lease.resource.lun != WISHES)
            said = report.disagreements(stored, nodes, own.leases.held(), self._me.node, self._me.boot_id)
            said += report.conflicts(self._conflicts.known)
            said += await self._unasked() if self._unasked else ()
            said += own.devices.others.disagreements
            said += [*report.kept(stored, own.leases.kept), *own.leases.paths.warnings()]
            on_luns = by_lun(stored)
            async for known in in_portions(own.devices.known.values()):
                said += compare(own.layers(known, on_luns))
        except EnforcerError as error:
            stored, nodes, trouble = (), (), str(error)
            said = [f"the store did not answer: {error}"]
        return {
            "leases": [report.lease(h) async for h in in_portions(stored)],
            "nodes": [report.node(n) async for n in in_portions(nodes)],
            "devices": [own.shown(known) async for _, known in in_portions(sorted(own.devices.known.items()))],
            "disagreements": said,
            "conflicts": [
                {"resource": str(use.resource), "node": use.node, "holders": list(use.holders)}
                for use in self._conflicts.known
            ],
            "node": self._me.node,
            "boot_id": self._me.boot_id,
            "trouble": trouble,
            "tells_keys": True,  # by the verb ``reservations``, which an older daemon lacks
            "cluster": await _cluster(self._view),
        }


async def _cluster(view: ClusterView) -> Answer:
    health = await view.health()
    return {"view": view.name, "quorum": str(health.quorum), "detail": health.said}
