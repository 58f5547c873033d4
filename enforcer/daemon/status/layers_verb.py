# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``layers``: each layer's view of some devices, side by side, and their disagreements.

It reads disks and all of /proc, in threads, so it may take seconds; nothing waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace

from enforcer.cluster.view import ClusterView, UseQuery
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.reporting import descriptions
from enforcer.daemon.status.layers import LayerStates, ReservationState, compare
from enforcer.daemon.status.own_devices import OwnDevices, StoredLeases, _AddMountPoints
from enforcer.daemon.status.readers import MAX_DEVICES, DiskInspection, LayerReader
from enforcer.model.manager_names import ManagerNames
from enforcer.storage.usage.scan import Usage
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal


class LayersVerb:
    """Handler of the verb ``layers``, which queries every layer at once."""

    def __init__(
        self,
        own: OwnDevices,
        store: LeaseStore,
        view: ClusterView,
        conflicts: ConflictTracker,
        inspector: LayerReader,
        places: _AddMountPoints,
    ) -> None:
        self._places = places
        self._own, self._store, self._view, self._conflicts, self._inspector = own, store, view, conflicts, inspector

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Describe the layers of the devices that the request names.

        ``{"devices": ["8:1", ...]}`` -> ``{"layers": [...]}``, one object each, in the order asked for.
        """
        asked = request.get("devices")
        if not isinstance(asked, list):
            raise UsageError("which devices?", hint="are enforcer and enforcerd of the same version?")
        wanted = {str(dev): None for dev in asked[:MAX_DEVICES]}
        chosen = [known for known in self._own.devices.known.values() if str(known.device.dev) in wanted]
        return {"layers": await self._layers(chosen), "left_out": max(0, len(asked) - MAX_DEVICES)}

    async def _layers(self, chosen: Sequence[KnownDevice]) -> list[Answer]:
        try:
            leases = await self._store.leases()
            stored: StoredLeases | None = StoredLeases(await self._places(leases))
            problem = ""
        except EnforcerError as error:
            stored, problem = None, str(error)
        inspector = self._inspector
        devices = [known.device for known in chosen]
        disks, uses, names = await asyncio.gather(
            inspector.read_disks(devices), inspector.scan_uses(), inspector.own_names()
        )
        described: list[Answer] = []
        for known in chosen:
            device = known.device
            disk, used = disks.get(device.dev, DiskInspection(unread="not looked at")), uses.get(device.dev, Usage())
            use = UseQuery(device.dev, tuple(device.resources), tuple(device.aliases), running=bool(device.in_use))
            quorum, runs_on = await inspector.query_cluster_manager(self._view, use)
            found = await asyncio.to_thread(self._own.devices.uses.describe_use, device.dev, used)
            whole = replace(
                self._own.layers(known, stored),
                found=found,
                signs=disk.signs,
                key=_key(disk),
                quorum=quorum,
                runs_on=await self._to_store_names(runs_on),
                own_names=names,
            )
            store = {"kind": self._store.name, "trouble": for_terminal(problem, 1024)}
            described.append(
                {
                    "dev": str(device.dev),
                    "name": device.name,
                    "resources": [str(r) for r in device.resources],
                    "store": {**store, "leases": [descriptions.describe_lease(h) for h in whole.stored or ()]},
                    "enforcerd": self._held(whole),
                    "kernel": _kernel_section(whole, self._own.describe(known)),
                    "proc": _proc_section(whole, used),
                    "disk": _disk_section(whole, disk),
                    "cluster": {
                        "kind": self._view.name,
                        "quorum": str(quorum),
                        "runs_on": None if runs_on is None else list(runs_on),
                    },
                    **self._describe_conflicts(whole),
                }
            )
        return described

    async def _to_store_names(self, members: tuple[str, ...] | None) -> tuple[str, ...] | None:
        """Translate the cluster manager's names of nodes, to compare them with the holders of leases."""
        if not members:
            return members
        names = ManagerNames()
        with suppress(EnforcerError):  # then no holder is known either
            names.update(await self._store.nodes())
        return tuple(node for name in members for node in names.nodes(name) or [name])

    def _held(self, layers: LayerStates) -> list[Answer]:
        return [
            {"resource": str(lease.resource), "token": lease.token, "hold": str(hold)}
            for lease, hold in self._own.leases.held()
            if any(lease.resource.overlaps(own) for own in layers.resources)
        ]

    def _describe_conflicts(self, layers: LayerStates) -> Answer:
        conflicts = [
            use for use in self._conflicts.known if any(use.resource.overlaps(own) for own in layers.resources)
        ]
        return {
            "conflicts": [
                {
                    "node": use.node,
                    "resource": str(use.resource),
                    "says": for_terminal(use.says),
                    "holders": list(use.holders),
                }
                for use in conflicts
            ],
            "disagreements": [*descriptions.describe_conflicts(conflicts), *compare(layers)],
        }


def _key(disk: DiskInspection) -> ReservationState | None:
    found = disk.reserved
    if found is None:
        return None
    holders = dict.fromkeys(each.initiator for each in found.registrants if each.holds)
    return ReservationState(found.key, found.kind, tuple(holders), found.ours)


def _kernel_section(layers: LayerStates, entry: Answer) -> Answer:
    return {
        "state": entry["state"],
        "token": layers.token,
        "deadline_in_s": None if layers.deadline_left_s is None else round(layers.deadline_left_s, 1),
        "uses": layers.uses,
        "inflight": entry["inflight"],
        "rule": entry["rule"],
    }


def _proc_section(layers: LayerStates, used: Usage) -> Answer:
    return {
        "says": layers.found,
        "mounted_at": used.mounted_at,
        "swap": used.swap,
        "holders": list(used.holders),
        "writers": [asdict(writer) for writer in used.writers],
    }


def _disk_section(layers: LayerStates, disk: DiskInspection) -> Answer:
    reserved = disk.reserved
    return {
        "unread": disk.unread,
        "marks": [
            {
                "layer": s.layer,
                "owner": for_terminal(s.owner or ""),
                "says": for_terminal(s.description, 1024),
                "moves": s.moves,
            }
            for s in layers.signs
        ],
        "reservation": reserved
        and {
            "kind": reserved.kind,
            "key": f"{reserved.key:#x}",
            "ours": reserved.ours,
            "registrants": [
                {"key": f"{r.key:#x}", "initiator": for_terminal(r.initiator), "holds": r.holds}
                for r in reserved.registrants
            ],
        },
    }
