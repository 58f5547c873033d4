# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``status`` and ``who``. They only read, and may be slow: no verdict waits for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

from enforcer.cluster.view import ClusterView
from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.peers.stack_names import group_by_stack
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.reporting import descriptions
from enforcer.daemon.reporting.descriptions import Disagreement
from enforcer.daemon.status.layers import compare
from enforcer.daemon.status.own_devices import OwnDevices, StoredLeases, _AddMountPoints
from enforcer.model.disks.resource import ResourceSet
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import HeldLease, Holder, NodeRecord
from enforcer.stores.interface import LeaseStore, read_nearby_snapshot, read_snapshot
from enforcer.util.errors import EnforcerError

# LUNs that one node guards and another does not, in words.
UnguardedWriters = Callable[[], Awaitable[list[tuple[str, str]]]]


class StatusVerb:
    """The verb ``status``: the state of the daemon, the kernel, the store and the keeper."""

    def __init__(self, view: ClusterView, *sections: Callable[[], Answer]) -> None:
        """Each section is one part of the answer."""
        self._view, self._sections = view, sections

    async def answer(self, _request: Mapping[str, object]) -> Answer:
        """Return all sections, and the cluster manager's state."""
        result: Answer = {"cluster": await _cluster_section(self._view)}
        for section in self._sections:
            result |= section()
        return result


class WhoVerb:
    """The verb ``who``: every lease, node and device, side by side."""

    def __init__(
        self,
        me: Holder,
        own: OwnDevices,
        store: LeaseStore,
        view: ClusterView,
        conflicts: ConflictTracker,
        unguarded_writers: UnguardedWriters,
        *,
        state: StoreHealth,
        places: _AddMountPoints,
    ) -> None:
        self._places = places
        self._state = state
        self._unguarded_writers = unguarded_writers
        self._me, self._own, self._store, self._view, self._conflicts = me, own, store, view, conflicts

    async def answer(self, _request: Mapping[str, object]) -> Answer:  # the argument's name is released
        """List all leases, nodes and devices, and their disagreements.

        A silent store hides no device. With ``nearby``, the store may leave out what does not concern this node.
        """
        own, problem = self._own, ""
        try:
            now = await (read_nearby_snapshot if _request.get("nearby") is True else read_snapshot)(self._store)
            stored, nodes = await now.leases(), await now.nodes()
            stored = tuple(held for held in stored if held.lease.resource.lun != WISHES)
            disagreements = await self._disagreements(stored, nodes)
            uncertainty = self._uncertainty()
            if _request.get("nearby") is not True:
                stored = await self._places(stored)
        except EnforcerError as error:
            stored, nodes, problem = (), (), str(error)
            disagreements, uncertainty = [], f"the store did not answer: {error}"
        devices = [own.describe(known) async for _, known in in_batches(sorted(own.devices.known.items()))]
        if uncertainty:
            disagreements.append(Disagreement(uncertainty))
            # In the kernel's table, "free" only means that this node knows of no lease.
            devices = [each | {"state": "unknown"} if each["state"] == "free" else each for each in devices]
        return {
            "leases": [descriptions.describe_lease(h) async for h in in_batches(stored)],
            "nodes": [descriptions.describe_node(n) async for n in in_batches(nodes)],
            "devices": devices,
            "disagreements": [each.message for each in disagreements],
            "disagreements_about": [each._asdict() for each in disagreements],
            "conflicts": [
                {"resource": str(use.resource), "node": use.node, "holders": list(use.holders)}
                for use in self._conflicts.known
            ],
            "node": self._me.node,
            "boot_id": self._me.boot_id,
            "trouble": problem,
            **({"doubt": uncertainty} if uncertainty else {}),
            **({"local_store": True} if self._store.name == "sqlite" else {}),
            "tells_keys": True,  # without it, the command of 0.6.0 does not ask for ``reservations``
            "cluster": await _cluster_section(self._view),
        }

    def _uncertainty(self) -> str:
        """Return the reason why no disk counts as free although the store can be read, or ""."""
        state = self._state
        if state.stopped:
            return f"the store may have lost leases: {state.error}"
        if state.error and not state.adopted:
            return f"enforcerd has not caught up with the store: {state.error}"
        return ""

    async def _disagreements(self, stored: Sequence[HeldLease], nodes: Sequence[NodeRecord]) -> list[Disagreement]:
        own = self._own
        found = [*descriptions.find_disagreements(stored, nodes, own.leases.held(), self._me.node, self._me.boot_id)]
        for stack in group_by_stack(self._conflicts.known):
            luns = tuple(dict.fromkeys(use.resource.lun for use in stack))
            found += [Disagreement(message, luns) for message in descriptions.describe_conflicts(stack)]
        by_luns = [*await self._unguarded_writers()]
        by_luns += own.devices.other_nodes.names.disagreements_by_lun
        by_luns += [
            (held.lease.resource.lun, message)
            for held in stored
            for message in descriptions.kept([held], own.leases.kept)
        ]
        found += [Disagreement(message, (lun,)) for lun, message in by_luns]
        found += [Disagreement(message, luns, path) for path, luns, message in own.leases.paths.wrong_paths_with_luns()]
        leases = StoredLeases(stored)
        reported = ResourceSet(use.resource for use in self._conflicts.known if use.boot_id == self._me.boot_id)
        async for known in in_batches(own.devices.known.values()):
            layers = own.layers(known, leases)
            if any(map(reported.overlaps, known.device.resources)):  # the line of its stack says that it lacks a lease
                layers = replace(layers, enforced=False)
            found += [Disagreement(message, device=known.device.name) for message in compare(layers)]
        return found


async def _cluster_section(view: ClusterView) -> Answer:
    health = await view.health()
    return {"view": view.name, "quorum": str(health.quorum), "detail": health.summary}
