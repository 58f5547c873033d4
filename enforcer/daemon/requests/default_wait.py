# SPDX-License-Identifier: GPL-2.0-or-later
"""The wait of a caller whose rule has no ``wait``. It lasts while the holder is releasing.

The use on the other node may have ended just before the caller came. So the holder first gets a grace period to release
the lease, or to announce that in a note (``release_notices.py``). If it does neither, the disk is in use.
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
from enforcer.model.request_clock import own_timeouts
from enforcer.policy.rules import RuleMode
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

_GRACE_NS = 1_250_000_000  # with the caller's own start and the last reads, a refusal takes less than 2 s
_AUDIT_GRACE_NS = 400_000_000  # this caller goes on in any case. It waits only to get its lease, and a true record
_TRIES = 3  # a slow store is slow for the holder too. The holder gets the time of so many refused tries
_FIRST_POLL_S = 0.05
_POLL_S = 0.25
_SWEEP_NS = 1_000_000_000  # a process that is back so soon after a refusal tries one disk after the other
_KEPT_NS = 60_000_000_000  # longer than any request


class _LastRefusal(NamedTuple):
    """The last refusal of a process. It has waited for the grace period, and does not do so again."""

    at_ns: int
    despite_a_note: bool  # then it waits for no other note either


class DefaultWait:
    """Waits for a holder that is releasing its lease.

    It only reads the store. The lease itself is requested again, and nothing here permits a use.
    """

    def __init__(self, client: LeaseClient, wishes: Wishes) -> None:
        self._client = client
        self._wishes = wishes
        self._refused: dict[int, _LastRefusal] = {}  # by process, the oldest first

    async def wait_until_released(
        self, request: Request, blocking: Sequence[HeldLease], tried_ns: int, end_ns: int
    ) -> bool:
        """Wait until one blocking lease has gone. Return False if it stays.

        By the boot clock, the refused try began at ``tried_ns``, and the wait ends at ``end_ns`` at the latest.
        """
        if not blocking or any(held.liveness is not Liveness.LIVE for held in blocking):
            return False
        before = self._recent_refusal(request)
        grace_ns = _AUDIT_GRACE_NS if request.decision.mode is RuleMode.AUDIT else _GRACE_NS
        grace_ns = max(grace_ns, boot_ns() + _TRIES * (boot_ns() - tried_ns) - request.asked_ns)
        if before or await purpose_of(request) is Purpose.INSPECT:  # scripts run such a command for each disk
            grace_ns = 0
        stuck = before is not None and before.despite_a_note
        if not stuck:
            held = min(blocking, key=lambda each: is_change(each.lease.resource))
            # Without an answer the caller is refused. That refusal names the holder, and says more than the silence.
            with own_timeouts(), contextlib.suppress(EnforcerError):
                if await self._watch_lease(held, min(request.asked_ns + grace_ns, end_ns), end_ns):
                    return True
        self._refused.pop(request.entry.tgid, None)
        self._refused[request.entry.tgid] = _LastRefusal(boot_ns(), stuck or boot_ns() >= end_ns)
        return False

    async def _watch_lease(self, held: HeldLease, grace_end_ns: int, end_ns: int) -> bool:
        """Watch one lease. If its entry in the notes changes, it was used meanwhile. Raises StoreUnavailable."""
        pause_s = _FIRST_POLL_S
        first = ""
        while True:
            await asyncio.sleep(min(pause_s, ((end_ns if first else grace_end_ns) - boot_ns()) / 1e9))
            pause_s = min(2 * pause_s, _POLL_S)
            waits = boot_ns() < grace_end_ns
            if not waits and boot_ns() < end_ns:
                entry = await self._read_note_entry(held.lease)
                first = first or entry
                waits = bool(entry) and entry == first
            # After the notes, because a note goes after its lease.
            if held not in await self._client.store.leases(held.lease.resource.lun):
                return True
            if not waits:
                return False
            if first:
                self._wishes.wait_for([held])

    async def _read_note_entry(self, lease: Lease) -> str:
        if is_change(lease.resource):
            return CHANGE  # it lasts for one command of LVM, and needs no note
        return entry_in_notes(lease, self._wishes.of_others(await self._client.store.leases(WISHES)))

    def _recent_refusal(self, request: Request) -> _LastRefusal | None:
        """Find the refusal that this process had just before it asked."""
        too_old_ns = boot_ns() - _KEPT_NS
        while self._refused and next(iter(self._refused.values())).at_ns < too_old_ns:
            del self._refused[next(iter(self._refused))]
        before = self._refused.get(request.entry.tgid)
        return before if before is not None and request.asked_ns - before.at_ns < _SWEEP_NS else None
