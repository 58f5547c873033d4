# SPDX-License-Identifier: GPL-2.0-or-later
"""Note the claim in an exclusive lease as soon as a permitted call reveals it.

Other nodes find their pods by that note.

fsck, mkfs and cryptsetup take the lease before any path names the pod. ``pod_notes.py`` follows the kubelet's mounts,
but a driver's own mount is none of those, and the pod may be deleted before its next round.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from enforcer.daemon.kubernetes.pod_notes import NoteWriter
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import CLAIM
from enforcer.model.workload import Workload
from enforcer.stores.kubernetes.workloads.waiting_pods import PendingVolumes, keys_in_names, with_key
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
_PAUSE_S = 1.0  # after each round, which lists this node's pods once at most


class ClaimNotes:
    """Queues at most one note for each lease, and makes no request for a lease that has its claim."""

    def __init__(self, waiting: Callable[[], Awaitable[PendingVolumes]], note: NoteWriter, leases: Leases) -> None:
        self._waiting = waiting
        self._note = note
        self._leases = leases
        self._queued: dict[ResourceId, Workload | frozenset[str]] = {}  # by a path of the kubelet, or only keys
        self._work = asyncio.Event()

    def on_verdict(self, intent: Intent, verdict: Verdict) -> None:
        """Queue a note if a permit reveals the claim."""
        if verdict.effect is not Effect.PERMIT or not verdict.token or intent.device is None:
            return
        for resource in filter(
            self._lacks_claim, (whole for r in intent.device.resources for whole in r.with_ancestors())
        ):
            before = self._queued.get(resource)
            if source := intent.workload or (
                before if isinstance(before, Workload) else keys_in_names(intent) or before
            ):
                self._queued[resource] = source
                self._work.set()

    async def run(self) -> None:
        """Write notes for ever."""
        while await self._work.wait():
            self._work.clear()
            await self.run_once()
            await asyncio.sleep(_PAUSE_S)

    async def run_once(self) -> None:
        """Write the notes that wait. One that fails is left to ``pod_notes.py``. Raises nothing."""
        batch = self._queued
        self._queued = {}
        try:
            waiting = await self._waiting() if any(isinstance(source, frozenset) for source in batch.values()) else []
            for resource, source in batch.items():
                for workload in [source] if isinstance(source, Workload) else with_key(waiting, source):
                    if workload.claim and self._lacks_claim(resource):
                        await self._note([resource], workload.facts())
        except StoreUnavailable as error:
            log.warning("a lease does not name its claim yet: %s", error)

    def _lacks_claim(self, resource: ResourceId) -> bool:
        held = self._leases.get(resource)
        return held is not None and held.lease.mode is Mode.EX and CLAIM not in held.lease.facts
