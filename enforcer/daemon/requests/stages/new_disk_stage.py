# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that lets a caller wait until rounds show whether a disk without a rule is shared."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Protocol

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.disk_claims import DiskClaims
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.intent import Source, Verdict
from enforcer.policy.engine import decide
from enforcer.policy.rules import MultiAttached
from enforcer.util.clock import boot_ns

_POLL_S = 0.02
_ROUND_GAP_NS = SECOND_NS // 2  # between two rounds that one caller asks for
_RETRY_NS = int(ROUND_S * SECOND_NS)  # the last round's problem may be over, as when the network has just come up
_ANSWER_NS = SECOND_NS  # of the caller's time is kept for the lease
# A node that runs sees ours, guards the disk, leases its uses, and publishes that.
_WITHDRAWAL_NS = int(4 * ROUND_S * SECOND_NS)
_FENCE_CHECKS = 2  # a round that is under way may have read the store too early
_REMEDY = (
    "try again when the lease store answers; "
    'if no other node sees the disk, a rule with mode = "off" and all requests in "on" opens it'
)


class OwnClaims(Protocol):
    async def inherit(self, lun: str) -> None:
        """Claim a LUN without the store, if it has taken the place of a private one."""


class NewDiskStage:
    """Waits until a new disk is classified. It permits nothing: the policy decides afterwards."""

    def __init__(
        self,
        devices: Devices,
        policy: CurrentPolicy,
        store: StoreHealth,
        fencings: ManagerFencings,
        claims: OwnClaims | None,
    ) -> None:
        """Set up the stage. ``claims`` is None on a node that claims nothing."""
        self._devices, self._policy, self._store, self._claims = devices, policy, store, claims
        self._fencings = fencings

    async def wait(self, request: Request) -> Verdict | None:
        """Wait for this node's round, and for the end of another node's claim. Refuse if no round comes."""
        if self._claims is None or request.entry.op is abi.Op.LOOP:
            return GO_ON
        if not self._store.adopted:  # it has not answered since the start, as early in a boot
            for lun in {r.lun for each in self._unsettled(request) for r in each.own.resources}:
                await self._claims.inherit(lun)
        end_ns, next_round_ns = request.deadline_ns - _ANSWER_NS, 0
        while unsettled := self._unsettled(request):
            now_ns, new = boot_ns(), next((each for each in unsettled if each.facts.pending), None)
            if new is None and (self._store.error or now_ns >= min(end_ns, request.asked_ns + _WITHDRAWAL_NS)):
                break
            is_outage = self._store.error and now_ns >= request.asked_ns + _RETRY_NS
            if new is not None and (is_outage or now_ns >= end_ns):
                request.decision = decide(self._policy.now, request.intent, new.facts)
                reason = self._store.error or "it has not answered in time"
                message = (
                    f"{new.device.name} has no rule, and only the lease store can tell whether it is shared: {reason}"
                )
                return request.refuse(Source.STORE, message, _REMEDY)
            if now_ns >= next_round_ns:
                self._store.request_round()
                next_round_ns = now_ns + _ROUND_GAP_NS
            await asyncio.sleep(_POLL_S)
        if self._claimants(request):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout((end_ns - boot_ns()) / SECOND_NS):
                    await self._check_fencings(request)
        return GO_ON

    async def _check_fencings(self, request: Request) -> None:
        """Check now whether a fencing has ended a blocking claim. Pacemaker repeats no failed start."""
        while not self._store.error:
            if not await self._fencings.awaits_session_end(self._claimants(request)):
                break
            await asyncio.sleep(_ROUND_GAP_NS / SECOND_NS)
        others = self._devices.other_nodes
        others.fence_checks_wanted = _FENCE_CHECKS
        while others.fence_checks_wanted and self._claimants(request) and not self._store.error:
            self._store.request_round()
            await asyncio.sleep(_POLL_S)

    def _claimants(self, request: Request) -> set[str]:
        """List the blocking nodes whose claims end with a fencing."""
        claims = self._devices.other_nodes.claims or DiskClaims()
        claimed = (each for each in self._known(request) if each.facts.claimed_by and self._needs_wait(each))
        return {
            x
            for each in claimed
            for r in each.device.resources
            for x in claims.boot_claimants(r.lun) & each.facts.claimed_by
        }

    def _known(self, request: Request) -> list[KnownDevice]:
        found = request.resolved
        return [*filter(None, (self._devices.known.get(each.dev) for each in (found.device, *found.others) if each))]

    def _unsettled(self, request: Request) -> list[KnownDevice]:
        return [each for each in self._known(request) if self._may_change(each) and self._needs_wait(each)]

    def _may_change(self, known: KnownDevice) -> bool:
        peers = (self._devices.other_nodes.names.neighbours or ()) if known.facts.claimed_by else ()
        return known.facts.pending or any(each.active and each.node in known.facts.claimed_by for each in peers)

    def _needs_wait(self, known: KnownDevice) -> bool:
        """Return True if a caller has to wait for this disk.

        There is no wait for a disk that has a rule or this node's lease, or in an outage for a refused one.
        """
        guarding, seen_by = known.guarding, known.facts.seen_by
        if guarding.default != "multi_attached" or not guarding.guarded or guarding.audit:
            return False
        leases = self._policy.now.defaults.multi_attached is MultiAttached.LEASE or isinstance(seen_by, FencedNodes)
        may_open = leases or not seen_by or not self._store.error  # a claim also lists a disk that has left its node
        return may_open and not self._devices.table.covering_leases(known.device)
