# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``status`` and ``who``. They only look, and may be slow: no verdict waits for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

from enforcer.cluster.view import ClusterView
from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.peers.stack_names import by_stack
from enforcer.daemon.leases.conflicts import Conflicts
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.reporting import report
from enforcer.daemon.reporting.report import Disagreement
from enforcer.daemon.status.layers import compare
from enforcer.daemon.status.own_devices import OwnDevices, StoredLeases, _Places
from enforcer.model.disks.resource import Resources
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import HeldLease, Holder, NodeRecord
from enforcer.stores.interface import LeaseStore, look, look_nearby
from enforcer.util.errors import EnforcerError

Unasked = Callable[[], Awaitable[list[tuple[str, str]]]]  # LUNs that one node guards and another does not, in words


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
        unasked: Unasked | None,
        *,
        state: StoreState,
        places: _Places | None,
    ) -> None:
        self._places = places
        self._state = state
        self._unasked = unasked
        self._me, self._own, self._store, self._view, self._conflicts = me, own, store, view, conflicts

    async def answer(self, _request: Mapping[str, object]) -> Answer:  # the argument's name is released
        """A silent store hides no device. With ``nearby``, the store may leave out what does not concern this node."""
        own, trouble = self._own, ""
        try:
            now = await (look_nearby if _request.get("nearby") is True else look)(self._store)
            stored, nodes = await now.leases(), await now.nodes()
            stored = tuple(held for held in stored if held.lease.resource.lun != WISHES)
            said = await self._disagreements(stored, nodes)
            doubt = self._doubt()
            if self._places and _request.get("nearby") is not True:
                stored = await self._places(stored)
        except EnforcerError as error:
            stored, nodes, trouble = (), (), str(error)
            said, doubt = [], f"the store did not answer: {error}"
        devices = [own.shown(known) async for _, known in in_portions(sorted(own.devices.known.items()))]
        if doubt:
            said.append(Disagreement(doubt))
            # In the kernel's table, "free" only means that this node knows of no lease.
            devices = [each | {"state": "unknown"} if each["state"] == "free" else each for each in devices]
        return {
            "leases": [report.lease(h) async for h in in_portions(stored)],
            "nodes": [report.node(n) async for n in in_portions(nodes)],
            "devices": devices,
            "disagreements": [each.message for each in said],
            "disagreements_about": [each._asdict() for each in said],
            "conflicts": [
                {"resource": str(use.resource), "node": use.node, "holders": list(use.holders)}
                for use in self._conflicts.known
            ],
            "node": self._me.node,
            "boot_id": self._me.boot_id,
            "trouble": trouble,
            **({"doubt": doubt} if doubt else {}),
            "tells_keys": True,  # by the verb ``reservations``, which an older daemon lacks
            "cluster": await _cluster(self._view),
        }

    def _doubt(self) -> str:
        """Say why no disk counts as free although the store can be read, or return ""."""
        state = self._state
        if state.stopped:
            return f"the store may have lost leases: {state.trouble}"
        if state.trouble and not state.adopted:
            return f"enforcerd has not caught up with the store: {state.trouble}"
        return ""

    async def _disagreements(self, stored: Sequence[HeldLease], nodes: Sequence[NodeRecord]) -> list[Disagreement]:
        own = self._own
        found = [*report.disagreeing(stored, nodes, own.leases.held(), self._me.node, self._me.boot_id)]
        for stack in by_stack(self._conflicts.known):
            luns = tuple(dict.fromkeys(use.resource.lun for use in stack))
            found += [Disagreement(said, luns) for said in report.conflicts(stack)]
        by_luns = [*await self._unasked()] if self._unasked else []
        by_luns += own.devices.other_nodes.names.unlike
        by_luns += [(held.lease.resource.lun, said) for held in stored for said in report.kept([held], own.leases.kept)]
        found += [Disagreement(said, (lun,)) for lun, said in by_luns]
        found += [Disagreement(said, luns, path) for path, luns, said in own.leases.paths.astray_luns()]
        leases = StoredLeases(stored)
        reported = Resources(use.resource for use in self._conflicts.known if use.boot_id == self._me.boot_id)
        async for known in in_portions(own.devices.known.values()):
            layers = own.layers(known, leases)
            if any(map(reported.meet, known.device.resources)):  # the line of its stack says that it lacks a lease
                layers = replace(layers, enforced=False)
            found += [Disagreement(said, device=known.device.name) for said in compare(layers)]
        return found


async def _cluster(view: ClusterView) -> Answer:
    health = await view.health()
    return {"view": view.name, "quorum": str(health.quorum), "detail": health.said}
