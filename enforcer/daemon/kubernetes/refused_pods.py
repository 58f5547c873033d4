# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the pods behind a refusal that no path of the kubelet explains.

A driver may run fsck or mkfs, open LUKS, or mount in a place of its own. Then the holder's lease names the claim, or
one of the caller's arguments names the volume. Only pods that have not started get the Event.

This happens after the verdict, and decides nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.lease import CLAIM, HeldLease
from enforcer.stores.kubernetes.workloads.waiting_pods import PendingVolumes, keys_in_names, with_claim, with_key
from enforcer.stores.refusals import make_refusal
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
_PAUSE_S = 5.0  # after each check, which lists this node's pods once
_MAX_ATTEMPTS = 3  # for one refusal: a holder notes its claim a few seconds after its grant
_MAX_WAITING = 50


@dataclass(slots=True)
class _PendingRefusal:
    intent: Intent
    verdict: Verdict
    keys: frozenset[str]
    attempts: int = 0


class RefusedPods:
    """Finds the pods behind refusals, and has Events written for them.

    ``leases(lun)`` reads the store, and ``notify(intent, verdict)`` writes the Events.
    """

    def __init__(
        self,
        waiting: Callable[[], Awaitable[PendingVolumes]],
        leases: Callable[[str], Awaitable[tuple[HeldLease, ...]]],
        notify: Callable[[Intent, Verdict], None],
    ) -> None:
        self._waiting = waiting
        self._leases = leases
        self._notify = notify
        self._refusals: dict[object, _PendingRefusal] = {}
        self._work = asyncio.Event()

    def on_verdict(self, intent: Intent, verdict: Verdict) -> None:
        """Queue a refusal whose pod is unknown."""
        if intent.workload or intent.device is None or intent.kind is UseKind.UMOUNT or verdict.effect is Effect.PERMIT:
            return
        keys = keys_in_names(intent)
        same = intent.device.resources, intent.kind, keys
        if (keys or verdict.blocking) and (same in self._refusals or len(self._refusals) < _MAX_WAITING):
            self._refusals[same] = _PendingRefusal(intent, verdict, keys)
            self._work.set()

    async def run(self) -> None:
        """Search for the pods whenever refusals are queued."""
        while await self._work.wait():
            await self.run_once()
            if not self._refusals:
                self._work.clear()
            await asyncio.sleep(_PAUSE_S)

    async def run_once(self) -> None:
        """Search for the pods of all queued refusals. Raises nothing."""
        refusals = dict(self._refusals)
        try:
            waiting = await self._waiting() if refusals else []
            for each in refusals.values() if waiting else ():
                if await self._notify_pods(each, waiting):
                    each.attempts = _MAX_ATTEMPTS
        except StoreUnavailable as error:
            log.warning("a refused pod may get no Event: %s", error)
        for same, each in refusals.items():
            each.attempts += 1
            if each.attempts >= _MAX_ATTEMPTS and self._refusals[same] is each:
                del self._refusals[same]

    async def _notify_pods(self, refused: _PendingRefusal, waiting: PendingVolumes) -> bool:
        """Notify the pods, and return True if any are found. Raises StoreUnavailable."""
        verdict = refused.verdict
        blocking = verdict.blocking
        if blocking and not any(CLAIM in held.lease.facts for held in blocking):
            blocking = await self._reread_lease(blocking[0]) + blocking[1:]
        claims = {held.lease.facts.get(CLAIM, "") for held in blocking}
        workloads = with_claim(waiting, claims) or with_key(waiting, refused.keys)
        if blocking:  # the caller's own remedy is for somebody at a terminal
            verdict = replace(verdict, blocking=blocking, remedy=make_refusal(blocking).remedy)
        for workload in workloads:
            self._notify(replace(refused.intent, workload=workload), verdict)
        return bool(workloads)

    async def _reread_lease(self, held: HeldLease) -> tuple[HeldLease]:
        """Read the facts of a lease again."""
        lease = held.lease
        now = (each.lease for each in await self._leases(lease.resource.lun))
        same = (each for each in now if (each.resource, each.holder) == (lease.resource, lease.holder))
        return (replace(held, lease=next(same, lease)),)
