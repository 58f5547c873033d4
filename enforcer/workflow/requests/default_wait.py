# SPDX-License-Identifier: GPL-2.0-or-later
"""The wait of a caller whose rule has no ``wait``: it lasts for as long as the holder is letting go.

The use on the other node may have ended just before the caller came. So the holder first gets a moment to give the
lease back, or to say that it is about to (``volumes/letting_go.py``). If it does neither, the disk is in use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import HeldLease, Liveness
from enforcer.model.request_clock import own_limits
from enforcer.model.resource import ResourceId
from enforcer.model.volumes import WISHES, is_change
from enforcer.workflow.leasing.lease_client import LeaseClient
from enforcer.workflow.requests.purpose import Purpose, purpose_of
from enforcer.workflow.requests.request import Request
from enforcer.workflow.volumes.letting_go import are_leaving
from enforcer.workflow.volumes.wishes import Wishes

_MOMENT_NS = 1_250_000_000  # with the caller's own start and the last reads, a refusal takes less than 2 s
_FIRST_POLL_S = 0.05
_POLL_S = 0.25
_REMEMBERED_NS = 10_000_000_000
_SAME_TRY_NS = 500_000_000  # a program that comes back to a disk sooner is still at the same attempt


@dataclass(slots=True)
class _InVain:
    """A process has waited, and was refused. A use that had ended before it came has been told by now."""

    at_ns: int
    for_a_note: bool  # the holder had said that it was letting go
    refused_ns: dict[ResourceId, int] = field(default_factory=dict)  # since then, the last time for each lease


class DefaultWait:
    """Only reads the store. The lease itself is asked for again, and nothing here permits a use."""

    def __init__(self, client: LeaseClient, wishes: Wishes) -> None:
        self._client = client
        self._wishes = wishes
        self._in_vain: dict[int, _InVain] = {}  # by process, the oldest first

    async def until_gone(self, request: Request, blocking: Sequence[HeldLease], end_ns: int) -> bool:
        """Wait until a lease in the way has gone. False if it stays. ``end_ns``: on the boot clock."""
        if not blocking or any(held.liveness is not Liveness.LIVE for held in blocking):
            return False
        resource = blocking[0].lease.resource
        before = self._recall(request.entry.tgid, resource)
        looks = await purpose_of(request) is Purpose.LOOK  # scripts run such a command for each disk
        moment_ns = 0 if before or looks else _MOMENT_NS
        told = False
        try:
            if not (before and before.for_a_note):
                with own_limits():  # the caller is refused without an answer
                    gone, told = await self._watch(blocking, request.asked_ns + moment_ns, end_ns)
                if gone:
                    return True
        except EnforcerError:
            pass  # its refusal names the holder, which says more than a silent store
        if before is None or told:
            self._in_vain.pop(request.entry.tgid, None)
            before = self._in_vain.setdefault(request.entry.tgid, _InVain(boot_ns(), told))
        before.refused_ns[resource] = boot_ns()
        return False

    async def _watch(self, blocking: Sequence[HeldLease], moment_end_ns: int, end_ns: int) -> tuple[bool, bool]:
        """Tell whether the first lease has gone, and whether its holder was letting go. Raises StoreUnavailable."""
        pause_s = _FIRST_POLL_S
        told = False
        while True:
            await asyncio.sleep(min(pause_s, (min(moment_end_ns, end_ns) - boot_ns()) / 1e9))
            pause_s = min(2 * pause_s, _POLL_S)
            now_ns = boot_ns()
            if (told or now_ns >= moment_end_ns) and await self._are_leaving(blocking):
                moment_end_ns = now_ns + _MOMENT_NS  # a probe by udev takes the note away for a moment
                told = True
                self._wishes.wait_for(blocking)
            # After the notes, because a note goes after its lease.
            if blocking[0] not in await self._client.store.leases(blocking[0].lease.resource.lun):
                return True, told
            if now_ns >= min(moment_end_ns, end_ns):
                return False, told

    async def _are_leaving(self, blocking: Collection[HeldLease]) -> bool:
        leases = [held.lease for held in blocking if not is_change(held.lease.resource)]
        return are_leaving(leases, self._wishes.of_others(await self._client.store.leases(WISHES)))

    def _recall(self, pid: int, resource: ResourceId) -> _InVain | None:
        """Find the wait that spares a process another one. A new attempt at the same disk waits again."""
        now_ns = boot_ns()
        while self._in_vain and now_ns - next(iter(self._in_vain.values())).at_ns > _REMEMBERED_NS:
            del self._in_vain[next(iter(self._in_vain))]
        before = self._in_vain.get(pid)
        return None if before is None or now_ns - before.refused_ns.get(resource, now_ns) > _SAME_TRY_NS else before
