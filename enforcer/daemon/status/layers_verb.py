# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``layers``: what every layer says of some devices, side by side, and where two of them disagree.

It reads disks and all of /proc, in threads, so it may take seconds; nothing waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace

from enforcer.cluster.view import ClusterView, Use
from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.known import Known
from enforcer.daemon.leases.conflicts import Conflicts
from enforcer.daemon.reporting import report
from enforcer.daemon.status.layers import Key, Layers, compare
from enforcer.daemon.status.own_devices import OwnDevices, StoredLeases, _Places
from enforcer.daemon.status.readers import MOST, Looking, OnDisk
from enforcer.model.manager_names import ManagerNames
from enforcer.storage.usage.scan import Usage
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal


class LayersVerb:
    """Asks every layer at once."""

    def __init__(
        self,
        own: OwnDevices,
        store: LeaseStore,
        view: ClusterView,
        conflicts: Conflicts,
        looking: Looking,
        places: _Places | None,
    ) -> None:
        self._places = places
        self._own, self._store, self._view, self._conflicts, self._looking = own, store, view, conflicts, looking

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """``{"devices": ["8:1", ...]}`` -> ``{"layers": [...]}``, one object each, in the order asked for."""
        asked = request.get("devices")
        if not isinstance(asked, list):
            raise UsageError("which devices?", hint="are enforcer and enforcerd of the same version?")
        wanted = {str(dev): None for dev in asked[:MOST]}
        chosen = [known for known in self._own.devices.known.values() if str(known.device.dev) in wanted]
        return {"layers": await self._layers(chosen), "left_out": max(0, len(asked) - MOST)}

    async def _layers(self, chosen: Sequence[Known]) -> list[Answer]:
        try:
            leases = await self._store.leases()
            stored: StoredLeases | None = StoredLeases(await self._places(leases) if self._places else leases)
            trouble = ""
        except EnforcerError as error:
            stored, trouble = None, str(error)
        looking = self._looking
        devices = [known.device for known in chosen]
        disks, uses, names = await asyncio.gather(looking.disks(devices), looking.uses(), looking.names())
        told: list[Answer] = []
        for known in chosen:
            it = known.device
            disk, used = disks.get(it.dev, OnDisk(unread="not looked at")), uses.get(it.dev, Usage())
            use = Use(it.dev, tuple(it.resources), tuple(it.aliases), running=bool(it.in_use))
            quorum, runs_on = await looking.cluster(self._view, use)
            found = await asyncio.to_thread(self._own.devices.uses.use_of, it.dev, used)
            whole = replace(
                self._own.layers(known, stored),
                found=found,
                signs=disk.signs,
                key=_key(disk),
                quorum=quorum,
                runs_on=await self._as_in_store(runs_on),
                own_names=names,
            )
            store = {"kind": self._store.name, "trouble": for_terminal(trouble, 1024)}
            told.append(
                {
                    "dev": str(it.dev),
                    "name": it.name,
                    "resources": [str(r) for r in it.resources],
                    "store": {**store, "leases": [report.lease(h) for h in whole.stored or ()]},
                    "enforcerd": self._held(whole),
                    "kernel": _kernel(whole, self._own.shown(known)),
                    "proc": _proc(whole, used),
                    "disk": _disk(whole, disk),
                    "cluster": {
                        "kind": self._view.name,
                        "quorum": str(quorum),
                        "runs_on": None if runs_on is None else list(runs_on),
                    },
                    **self._told_conflicts(whole),
                }
            )
        return told

    async def _as_in_store(self, members: tuple[str, ...] | None) -> tuple[str, ...] | None:
        """Translate the cluster manager's names of nodes, to compare them with the holders of leases."""
        if not members:
            return members
        names = ManagerNames()
        with suppress(EnforcerError):  # then no holder is known either
            names.learn(await self._store.nodes())
        return tuple(node for name in members for node in names.nodes(name) or [name])

    def _held(self, it: Layers) -> list[Answer]:
        return [
            {"resource": str(lease.resource), "token": lease.token, "hold": str(hold)}
            for lease, hold in self._own.leases.held()
            if any(lease.resource.meets(own) for own in it.resources)
        ]

    def _told_conflicts(self, it: Layers) -> Answer:
        conflicts = [use for use in self._conflicts.known if any(use.resource.meets(own) for own in it.resources)]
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
            "disagreements": [*report.conflicts(conflicts), *compare(it)],
        }


def _key(disk: OnDisk) -> Key | None:
    found = disk.reserved
    if found is None:
        return None
    holders = dict.fromkeys(each.initiator for each in found.registrants if each.holds)
    return Key(found.key, found.kind, tuple(holders), found.ours)


def _kernel(it: Layers, entry: Answer) -> Answer:
    return {
        "state": entry["state"],
        "token": it.token,
        "deadline_in_s": None if it.deadline_left_s is None else round(it.deadline_left_s, 1),
        "uses": it.uses,
        "inflight": entry["inflight"],
        "rule": entry["rule"],
    }


def _proc(it: Layers, used: Usage) -> Answer:
    return {
        "says": it.found,
        "mounted_at": used.mounted_at,
        "swap": used.swap,
        "holders": list(used.holders),
        "writers": [asdict(writer) for writer in used.writers],
    }


def _disk(it: Layers, disk: OnDisk) -> Answer:
    reserved = disk.reserved
    return {
        "unread": disk.unread,
        "marks": [
            {
                "layer": s.layer,
                "owner": for_terminal(s.owner or ""),
                "says": for_terminal(s.says, 1024),
                "moves": s.moves,
            }
            for s in it.signs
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
