# SPDX-License-Identifier: GPL-2.0-or-later
"""The end of the stages: the cluster manager and the lease store must both agree. A caller may wait for that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.requests.default_wait import DefaultWait
from enforcer.daemon.requests.request import NotYet, Request
from enforcer.daemon.requests.stages.consent import Consent
from enforcer.daemon.requests.stages.lease_stage import LeaseStage
from enforcer.daemon.requests.volume_words import reworded
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import HeldLease
from enforcer.model.request_clock import step
from enforcer.stores.claims import taken_by
from enforcer.util.clock import boot_ns

POLL_S = 0.25  # while a caller waits for what is in its way
SOON_S = 10.0  # a caller lets another node's wish go first for so long, and then goes on
SOON_POLL_S = 0.05
LAST_TRY_S = 2.0  # before the deadline


def soon_ns(request: Request) -> int:
    """Boot clock until which the request waits for what is about to go, whatever its rule says."""
    return request.deadline_ns - int(LAST_TRY_S * 1e9)


class Agreement:
    """Asks the cluster manager first, for its objection costs no lease; then the store.

    ``lease_decides(request)``: the manager need not be asked. It is asked after all if a mark on the disk objects.
    """

    def __init__(
        self,
        consent: Consent,
        lease: LeaseStage,
        wishes: Wishes,
        default_wait: DefaultWait,
        lease_decides: Callable[[Request], Awaitable[bool]],
    ) -> None:
        self.consent, self._lease = consent, lease
        self._wishes = wishes
        self._default_wait = default_wait
        self._lease_decides = lease_decides

    async def possible(self, request: Request) -> Verdict | None:
        """Refuse what cannot be leased."""
        return await self._lease.can_be_leased(request)

    async def reach(self, request: Request, goes_soon: Callable[[Verdict], Awaitable[bool]] | None = None) -> Verdict:
        """The verdict. A caller is tried again while its rule lets it wait, or ``goes_soon(refusal)`` says so.

        A rule without ``wait`` lets it wait for a holder that is letting go.
        """
        wait_until_ns = min(request.deadline_ns, boot_ns() + int(request.decision.wait_s * 1e9) * request.waits)
        seemed_gone: tuple[HeldLease, ...] = ()
        was_vetoed = False
        while True:
            tried_ns = boot_ns()
            if was_vetoed or not await self._lease_decides(request):
                answer = await self.consent.ask(request) or await self._lease.take(request)
            elif _is_vetoed(answer := await self._lease.take(request)):
                was_vetoed = True
                continue
            if isinstance(answer, Verdict):
                return answer
            if answer.at_once:
                continue
            if answer.least_s and request.waits and not request.decision.never_waits:
                wait_until_ns = max(wait_until_ns, min(soon_ns(request), request.asked_ns + int(answer.least_s * 1e9)))
            refusal = _with_program(reworded(request, answer.verdict))
            request.waited_for = refusal.reason
            step(answer.step)
            if goes_soon is not None and boot_ns() < soon_ns(request) and await goes_soon(answer.verdict):
                await asyncio.sleep(SOON_POLL_S)
            elif refusal.blocking != seemed_gone and await self._holder_lets_go(request, refusal, tried_ns):
                seemed_gone = refusal.blocking  # a store may refuse for a lease that it does not list
            elif boot_ns() + POLL_S * 1e9 >= wait_until_ns:
                request.waited_for = ""
                return refusal
            else:
                self._wishes.wait_for(answer.verdict.blocking)
                await asyncio.sleep(POLL_S)

    async def _holder_lets_go(self, request: Request, refusal: Verdict, tried_ns: int) -> bool:
        decision = request.decision
        if decision.wait_s or decision.never_waits or not request.waits:
            return False
        end_ns = soon_ns(request)
        return boot_ns() < end_ns and await self._default_wait.until_gone(request, refusal.blocking, tried_ns, end_ns)


def _is_vetoed(answer: Verdict | NotYet) -> bool:
    return (answer if isinstance(answer, Verdict) else answer.verdict).source is Source.VETO


def _with_program(refusal: Verdict) -> Verdict:
    return replace(refusal, reason=refusal.reason + taken_by(refusal.blocking))
