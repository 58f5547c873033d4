# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``fence-confirm`` and ``fence-run``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

from enforcer.cluster.fence_agent import NotOff
from enforcer.daemon.control.server import Answer
from enforcer.daemon.fencing.fences import Fencer
from enforcer.model.disks.volumes import WISHES
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import UsageError


class FenceVerbs:
    """Frees the leases of a node that is off."""

    def __init__(
        self,
        here: str,
        store: LeaseStore,
        fences: Fencer,
        notice: Callable[[str, str, Mapping[str, object]], None],
    ) -> None:
        """Register the two verbs.

        ``here``: this node's name. ``notice(kind, sentence, facts)`` writes to the audit log.
        """
        self._here, self._store, self._fences, self._notice = here, store, fences, notice
        self.verbs = {"fence-confirm": self.confirm, "fence-run": self.run}

    async def confirm(self, request: Mapping[str, object]) -> Answer:
        """Record that a boot of a node is silent for ever."""
        node, boot_id = request.get("node"), request.get("boot_id")
        if not isinstance(node, str) or not isinstance(boot_id, str) or not node or not boot_id:
            raise UsageError("node and boot id are needed", hint="enforcer fence confirm NODE --boot-id ID")
        await self._store.fence_confirm(node, boot_id, f"root on {self._here}", force=request.get("force") is True)
        resources = [
            str(h.lease.resource)
            for h in await self._store.leases()
            if h.lease.holder.node == node and h.lease.holder.boot_id == boot_id and h.lease.resource.lun != WISHES
        ]
        facts = {"boot_ids": [boot_id], "resources": resources}
        self._notice("fence-confirm", f"boot {boot_id} of {node} was confirmed as fenced", facts)
        return {"node": node, "boot_id": boot_id, "resources": resources}

    async def run(self, request: Mapping[str, object]) -> Answer:
        """Switch a node off by its agent; it may take minutes, and goes on if the peer goes away."""
        node = request.get("node")
        if not isinstance(node, str) or not node:
            raise UsageError("a node is needed", hint="enforcer fence run NODE")
        by = f"root on {self._here} says"
        alive, was_off = request.get("alive") is True, request.get("was_off") is True
        try:
            fenced = await self._fences.run(node, alive=alive, was_off=was_off, asked_by=by)
        except NotOff as error:
            if not error.output:
                raise
            # A new error, because a fencing on demand may wait for the same one, and reports it to anybody.
            raise NotOff(f"{error}; it said: {error.output}", hint=error.hint) from None
        return dataclasses.asdict(fenced)
