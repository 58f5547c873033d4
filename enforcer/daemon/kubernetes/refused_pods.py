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
from enforcer.stores.claims import refusal
from enforcer.stores.kubernetes.workloads.waiting_pods import Waiting, keys_in_names, with_claim, with_key
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
_PAUSE_S = 5.0  # after each look, which lists this node's pods once
_LOOKS = 3  # for one refusal: a holder notes its claim a few seconds after its grant
_MOST_WAITING = 50


@dataclass(slots=True)
class _Refusal:
    intent: Intent
    verdict: Verdict
    keys: frozenset[str]
    looks: int = 0


class RefusedPods:
    """``leases(lun)`` reads the store, and ``tell(intent, verdict)`` writes the Events."""

    def __init__(
        self,
        waiting: Callable[[], Awaitable[Waiting]],
        leases: Callable[[str], Awaitable[tuple[HeldLease, ...]]],
        tell: Callable[[Intent, Verdict], None],
    ) -> None:
        self._waiting = waiting
        self._leases = leases
        self._tell = tell
        self._refusals: dict[object, _Refusal] = {}
        self._work = asyncio.Event()

    def hear(self, intent: Intent, verdict: Verdict) -> None:
        """Take note of a verdict."""
        if intent.workload or intent.device is None or intent.kind is UseKind.UMOUNT or verdict.effect is Effect.PERMIT:
            return
        keys = keys_in_names(intent)
        same = intent.device.resources, intent.kind, keys
        if (keys or verdict.blocking) and (same in self._refusals or len(self._refusals) < _MOST_WAITING):
            self._refusals[same] = _Refusal(intent, verdict, keys)
            self._work.set()

    async def run(self) -> None:
        """Look for ever, while refusals wait."""
        while await self._work.wait():
            await self.once()
            if not self._refusals:
                self._work.clear()
            await asyncio.sleep(_PAUSE_S)

    async def once(self) -> None:
        """Look for the pods of all waiting refusals. Raises nothing."""
        refusals = dict(self._refusals)
        try:
            waiting = await self._waiting() if refusals else []
            for each in refusals.values() if waiting else ():
                if await self._told(each, waiting):
                    each.looks = _LOOKS
        except StoreUnavailable as error:
            log.warning("a refused pod may get no Event: %s", error)
        for same, each in refusals.items():
            each.looks += 1
            if each.looks >= _LOOKS and self._refusals[same] is each:
                del self._refusals[same]

    async def _told(self, refused: _Refusal, waiting: Waiting) -> bool:
        """Tell the pods, if any are found. Raises StoreUnavailable."""
        verdict = refused.verdict
        blocking = verdict.blocking
        if blocking and not any(CLAIM in held.lease.facts for held in blocking):
            blocking = await self._anew(blocking[0]) + blocking[1:]
        claims = {held.lease.facts.get(CLAIM, "") for held in blocking}
        workloads = with_claim(waiting, claims) or with_key(waiting, refused.keys)
        if blocking:  # the caller's own remedy is for somebody at a terminal
            verdict = replace(verdict, blocking=blocking, remedy=refusal(blocking).remedy)
        for workload in workloads:
            self._tell(replace(refused.intent, workload=workload), verdict)
        return bool(workloads)

    async def _anew(self, held: HeldLease) -> tuple[HeldLease]:
        """Read the facts of a lease again."""
        lease = held.lease
        now = (each.lease for each in await self._leases(lease.resource.lun))
        same = (each for each in now if (each.resource, each.holder) == (lease.resource, lease.holder))
        return (replace(held, lease=next(same, lease)),)
