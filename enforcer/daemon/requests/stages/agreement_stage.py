# SPDX-License-Identifier: GPL-2.0-or-later
"""The last stage: asks ``manager_stage.py``, then ``lease_stage.py``, and repeats that while the caller may wait."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from enforcer.daemon.leases.wishes import Wishes
from enforcer.daemon.requests.default_wait import DefaultWait
from enforcer.daemon.requests.request import Request, RetryableRefusal
from enforcer.daemon.requests.stages.lease_stage import LeaseStage
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.requests.volume_messages import reword_use_refusal
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import HeldLease
from enforcer.model.request_clock import step
from enforcer.stores.refusals import describe_taker
from enforcer.util.clock import boot_ns

POLL_S = 0.25  # while a caller waits for what is in its way
SOON_S = 10.0  # a caller lets another node's wish go first for so long, and then goes on
SOON_POLL_S = 0.05
LAST_TRY_S = 2.0  # before the deadline


def last_try_ns(request: Request) -> int:
    """Return the boot clock until which a request waits for a blocker that is about to go.

    That wait does not depend on its rule.
    """
    return request.deadline_ns - int(LAST_TRY_S * 1e9)


class AgreementStage:
    """Asks the cluster manager first, because its objection costs no lease, and then the store.

    ``lease_suffices(request)``: the manager need not be asked. It is asked after all if a mark on the disk objects.
    """

    def __init__(
        self,
        manager: ManagerStage,
        lease: LeaseStage,
        wishes: Wishes,
        default_wait: DefaultWait,
        lease_suffices: Callable[[Request], Awaitable[bool]],
    ) -> None:
        self.manager, self._lease = manager, lease
        self._wishes = wishes
        self._default_wait = default_wait
        self._lease_suffices = lease_suffices

    async def check_leasable(self, request: Request) -> Verdict | None:
        """Refuse what cannot be leased."""
        return await self._lease.check_leasable(request)

    async def decide(
        self, request: Request, clears_soon: Callable[[Verdict], Awaitable[bool]] | None = None
    ) -> Verdict:
        """Return the verdict, retrying while the rule lets the caller wait or ``clears_soon(refusal)``.

        A rule without ``wait`` lets it wait for a holder that is releasing its lease.
        """
        wait_until_ns = min(request.deadline_ns, boot_ns() + int(request.decision.wait_s * 1e9) * request.may_wait)
        seemed_gone: tuple[HeldLease, ...] = ()
        was_vetoed = False
        while True:
            tried_ns = boot_ns()
            if was_vetoed or not await self._lease_suffices(request):
                answer = await self.manager.ask(request) or await self._lease.acquire(request)
            elif _is_vetoed(answer := await self._lease.acquire(request)):
                was_vetoed = True
                continue
            if isinstance(answer, Verdict):
                return answer
            if answer.at_once:
                continue
            if answer.min_wait_s and request.may_wait and not request.decision.never_waits:
                wait_until_ns = max(
                    wait_until_ns, min(last_try_ns(request), request.asked_ns + int(answer.min_wait_s * 1e9))
                )
            refusal = _add_holder_program(reword_use_refusal(request, answer.verdict))
            request.wait_reason = refusal.reason
            step(answer.step)
            if clears_soon is not None and boot_ns() < last_try_ns(request) and await clears_soon(answer.verdict):
                await asyncio.sleep(SOON_POLL_S)
            elif refusal.blocking != seemed_gone and await self._wait_for_release(request, refusal, tried_ns):
                seemed_gone = refusal.blocking  # a store may refuse for a lease that it does not list
            elif boot_ns() + POLL_S * 1e9 >= wait_until_ns:
                request.wait_reason = ""
                return refusal
            else:
                self._wishes.wait_for(answer.verdict.blocking)
                await asyncio.sleep(POLL_S)

    async def _wait_for_release(self, request: Request, refusal: Verdict, tried_ns: int) -> bool:
        decision = request.decision
        if decision.wait_s or decision.never_waits or not request.may_wait:
            return False
        end_ns = last_try_ns(request)
        return boot_ns() < end_ns and await self._default_wait.wait_until_released(
            request, refusal.blocking, tried_ns, end_ns
        )


def _is_vetoed(answer: Verdict | RetryableRefusal) -> bool:
    return (answer if isinstance(answer, Verdict) else answer.verdict).source is Source.VETO


def _add_holder_program(refusal: Verdict) -> Verdict:
    return replace(refusal, reason=refusal.reason + describe_taker(refusal.blocking))
