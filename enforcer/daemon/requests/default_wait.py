# SPDX-License-Identifier: GPL-2.0-or-later
"""The wait of a caller whose rule has no ``wait``: it lasts for as long as the holder is letting go.

The use on the other node may have ended just before the caller came. So the holder first gets a moment to give the
lease back, or to say that it is about to (``daemon/leases/release/release_notices.py``). If it does neither, the disk
is in use.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import NamedTuple

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.release.release_notices import entry_in_notes
from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.requests.purpose import Purpose, purpose_of
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.volumes import CHANGE, WISHES, is_change
from enforcer.model.lease import HeldLease, Lease, Liveness
from enforcer.model.request_clock import own_limits
from enforcer.policy.rules import RuleMode
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

_MOMENT_NS = 1_250_000_000  # with the caller's own start and the last reads, a refusal takes less than 2 s
_AUDIT_MOMENT_NS = 400_000_000  # this caller goes on in any case. It waits only to get its lease, and a true record
_TRIES = 3  # a slow store is slow for the holder too. The holder gets the time of so many refused tries
_FIRST_POLL_S = 0.05
_POLL_S = 0.25
_SWEEP_NS = 1_000_000_000  # a process that is back so soon after a refusal tries one disk after the other
_KEPT_NS = 60_000_000_000  # longer than any request


class _Refused(NamedTuple):
    """The last refusal of a process. It has given the holders their moment, so it does not wait for that again."""

    at_ns: int
    despite_a_note: bool  # then it waits for no other note either


class DefaultWait:
    """Only reads the store. The lease itself is asked for again, and nothing here permits a use."""

    def __init__(self, client: LeaseClient, wishes: Wishes) -> None:
        self._client = client
        self._wishes = wishes
        self._refused: dict[int, _Refused] = {}  # by process, the oldest first

    async def until_gone(self, request: Request, blocking: Sequence[HeldLease], tried_ns: int, end_ns: int) -> bool:
        """Wait until one lease in the way has gone. False if it stays.

        By the boot clock, the refused try began at ``tried_ns``, and the wait ends at ``end_ns`` at the latest.
        """
        if not blocking or any(held.liveness is not Liveness.LIVE for held in blocking):
            return False
        before = self._recall(request)
        moment_ns = _AUDIT_MOMENT_NS if request.decision.mode is RuleMode.AUDIT else _MOMENT_NS
        moment_ns = max(moment_ns, boot_ns() + _TRIES * (boot_ns() - tried_ns) - request.asked_ns)
        if before or await purpose_of(request) is Purpose.LOOK:  # scripts run such a command for each disk
            moment_ns = 0
        stuck = before is not None and before.despite_a_note
        if not stuck:
            held = min(blocking, key=lambda each: is_change(each.lease.resource))
            # Without an answer the caller is refused. That refusal names the holder, and says more than the silence.
            with own_limits(), contextlib.suppress(EnforcerError):
                if await self._goes(held, min(request.asked_ns + moment_ns, end_ns), end_ns):
                    return True
        self._refused.pop(request.entry.tgid, None)
        self._refused[request.entry.tgid] = _Refused(boot_ns(), stuck or boot_ns() >= end_ns)
        return False

    async def _goes(self, held: HeldLease, moment_end_ns: int, end_ns: int) -> bool:
        """Watch one lease. If its entry in the notes changes, it was used meanwhile. Raises StoreUnavailable."""
        pause_s = _FIRST_POLL_S
        first = ""
        while True:
            await asyncio.sleep(min(pause_s, ((end_ns if first else moment_end_ns) - boot_ns()) / 1e9))
            pause_s = min(2 * pause_s, _POLL_S)
            waits = boot_ns() < moment_end_ns
            if not waits and boot_ns() < end_ns:
                entry = await self._entry(held.lease)
                first = first or entry
                waits = bool(entry) and entry == first
            # After the notes, because a note goes after its lease.
            if held not in await self._client.store.leases(held.lease.resource.lun):
                return True
            if not waits:
                return False
            if first:
                self._wishes.wait_for([held])

    async def _entry(self, lease: Lease) -> str:
        if is_change(lease.resource):
            return CHANGE  # it lasts for one command of LVM, and needs no note
        return entry_in_notes(lease, self._wishes.of_others(await self._client.store.leases(WISHES)))

    def _recall(self, request: Request) -> _Refused | None:
        """Find the refusal that this process had just before it asked."""
        too_old_ns = boot_ns() - _KEPT_NS
        while self._refused and next(iter(self._refused.values())).at_ns < too_old_ns:
            del self._refused[next(iter(self._refused))]
        before = self._refused.get(request.entry.tgid)
        return before if before is not None and request.asked_ns - before.at_ns < _SWEEP_NS else None
