# SPDX-License-Identifier: GPL-2.0-or-later
"""Answers a caller by its deadline, even if the stages reach no verdict.

They may be late, or the daemon has a fault. Neither may be worse than a dead daemon, so the kernel then gets the same
empty answer. It lets unguarded devices pass, and its guard refuses every device that needs a lease and has none.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.pools.judge import PoolJudge
from enforcer.daemon.prepare.preparation import MountPreparation
from enforcer.daemon.requests.judge import Judge
from enforcer.daemon.requests.request import AskEntry, Request
from enforcer.daemon.requests.stages.lease_stage import ANSWER_S
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.steps import RequestSteps
from enforcer.util.clock import boot_ns
from enforcer.util.escape import for_terminal
from enforcer.util.replace import replace

log = logging.getLogger(__name__)
MIN_S = 0.05  # the stages always get this long
_MOUNTS = (Op.SB_MOUNT, Op.SB_ALLOC)


class DeadlineJudge:
    """Runs the preparation and the judge, and answers in their place if they reach no verdict."""

    def __init__(
        self,
        judge: Judge | PoolJudge,
        preparation: MountPreparation,
        policy: CurrentPolicy,
        devices: Catalogue,
        store_name: str,
        leased: Callable[[Device], bool],
    ) -> None:
        """Wrap the judge. ``leased(device)`` is True if this node has the device's lease."""
        self._judge, self.preparation, self._leased = judge, preparation, leased
        self._policy, self._devices, self._store_name = policy, devices, store_name

    async def verdict(self, request: Request) -> Verdict:
        """Return the verdict, at the deadline at the latest. Raises nothing."""
        if request.deadline_ns:  # it has been judged before
            request.reset_resolved()
            request.wait_reason = ""
        request.deadline_ns = request.entry.asked_ns + int(self._policy.now.defaults.deadline_s * 1e9)
        steps = request.start_steps(self._name_of)
        if steps.verbose:
            steps.log_debug(f"{request.caller.comm}[{request.caller.pid}] asks: {request.kind}")
        if request.kind is UseKind.UMOUNT:
            steps.begin(request, ("the users of the mount to stop", None))
            verdict = await self.preparation.umount_clearer.clear(request)
            return replace(_finish_steps(request, verdict, steps), store=self._store_name)
        try:
            left_s = (request.deadline_ns - boot_ns()) / 1e9
            async with asyncio.timeout(max(MIN_S, left_s)):
                with request_clock.running(left_s - ANSWER_S, steps):
                    verdict = await self._prepare_and_judge(request)
        except TimeoutError:
            verdict = self._deadline_verdict(request)
        except Exception:
            log.exception("request %d: no verdict could be reached", request.number)
            verdict = self._fallback_verdict(request, Source.POLICY, "an internal error, see the journal")
        verdict = _finish_steps(request, verdict, steps)
        if verdict.left_to_kernel and verdict.source is Source.DEADLINE:
            late = "request %d got no verdict in time; the kernel decides as without enforcerd; it %s"
            log.warning(late, request.number, for_terminal(str(verdict.waited)))
        if request.wait_reason and verdict.effect is not Effect.PERMIT and not verdict.blocking:
            # The last try may run out of time. The reason must still name the holder.
            verdict = replace(verdict, reason=f"{verdict.reason}; the try before was refused: {request.wait_reason}")
        if verdict.errno and AskFlag.COMMAND in request.entry.flags:
            # Tools such as sg_dd repeat a raw command for ever after EBUSY or EAGAIN.
            verdict = replace(verdict, errno=errno.EPERM)
        self.preparation.after(request, verdict)
        return replace(verdict, store=self._store_name)

    async def _prepare_and_judge(self, request: Request) -> Verdict:
        request.time_as("prepare")
        if (refusal := await self.preparation.before(request)) is not None:
            return replace(refusal, stages_ns=request.stages_ns())
        return await self._judge.judge(request)

    def _name_of(self, dev: DevNum) -> str:
        known = self._devices.known.get(dev)
        return known.device.name if known else str(dev)

    def caller_gone_verdict(self, request: Request) -> Verdict:
        """Return the verdict to record for a request whose caller no longer waits."""
        verdict = request.verdict or Verdict(
            Effect.REFUSE, errno.EINTR, Source.CALLER_GONE, "", generation=self._policy.now.generation
        )
        reason = "the caller was killed or gave up while it waited"
        if request.verdict is None and request.steps is not None:
            verdict = replace(verdict, stages_ns=request.stages_ns(), waited=request.steps.longest())
        if verdict.waited is not None:
            reason = f"{reason} for {verdict.waited.step}"
        return replace(verdict, effect=Effect.REFUSE, errno=errno.EINTR, source=Source.CALLER_GONE, reason=reason)

    def _deadline_verdict(self, request: Request) -> Verdict:
        """Return the verdict for a request that has reached its deadline.

        EAGAIN, try again, is only for mounts. To other callers it means something else.
        """
        reason = f"no answer within {self._policy.now.defaults.deadline_s:g} s"
        error = errno.EAGAIN if request.kind is UseKind.MOUNT else errno.EBUSY
        return replace(self._fallback_verdict(request, Source.DEADLINE, reason, error), default="on_deadline")

    def _fallback_verdict(self, request: Request, source: Source, reason: str, error: int = errno.EBUSY) -> Verdict:
        """Refuse the mount or open of a guarded device that lacks its lease, and leave all else to the kernel.

        An unfinished request is refused too. It may have brought a device or a lease, which no dead daemon does.
        """
        dev = request.resolved.dev
        known = self._devices.known.get(dev) if dev is not None else None
        verdict = Verdict(
            Effect.REFUSE,
            error,
            source,
            reason,
            generation=self._policy.now.generation,
            remedy="enforcer status",
            stages_ns=request.stages_ns(),
        )
        if not request.unfinished:
            if known is None or not known.guarding.guarded or not self._lacks_lease(request.entry, known):
                # The device stays in the request: the steps that were done for it must not be undone under its mount.
                return replace(verdict, effect=Effect.PERMIT, errno=0, final=False, left_to_kernel=True)
            if known.guarding.audit:
                verdict = replace(verdict, effect=Effect.WOULD_REFUSE)
        request.reset_resolved()
        return verdict

    def _lacks_lease(self, entry: AskEntry, known: KnownDevice) -> bool:
        """Return True if a mount or open lacks the lease of its device.

        For an open, the kernel reports that. In mode audit, the kernel records a mount itself.
        """
        if entry.op is Op.FILE_OPEN:
            return AskFlag.LEASED not in entry.flags
        return entry.op in _MOUNTS and not known.guarding.audit and not self._leased(known.device)


def _finish_steps(request: Request, verdict: Verdict, steps: RequestSteps) -> Verdict:
    """End the steps, and name the longest in the verdict of a slow request."""
    steps.end()
    if steps.verbose:
        steps.log_debug(f"{'left to the kernel' if verdict.left_to_kernel else verdict.effect} ({verdict.source})")
    return request.with_step(verdict)
