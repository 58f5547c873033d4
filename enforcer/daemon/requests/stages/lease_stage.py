# SPDX-License-Identifier: GPL-2.0-or-later
"""Acquires the leases of all that a request touches, or builds the refusal. ``agreement_stage.py`` calls it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from enforcer.cluster.view import OpinionKind
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.caller_facts import caller_facts_of
from enforcer.daemon.requests.purpose import Purpose, purpose_of
from enforcer.daemon.requests.request import GO_ON, Request, RetryableRefusal
from enforcer.daemon.requests.stages.manager_stage import ManagerStage, agents_wait_s
from enforcer.daemon.requests.stages.read_only import read_only_command
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Device, Mode, UseKind
from enforcer.model.disks.volumes import volume_name
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import FOR_A_READER, Denied, Granted, LeaseStatus, Liveness
from enforcer.model.request_clock import during, step
from enforcer.model.steps import Step
from enforcer.policy import message
from enforcer.policy.rules import RuleMode
from enforcer.storage.read_only import OBEYING_FSTYPES
from enforcer.stores.exclusion import may_take_over, needs_takeover
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.replace import replace

STALE_S = 2.0  # if the store takes longer than this, the cluster manager is asked again
ANSWER_S = 0.5  # of the caller's time is kept for the answer
MIN_S = 0.1  # the store always gets this long
_PUBLISHED_S = 2 * ROUND_S  # another node publishes within this time that a use without a lease has ended
_WRITERS = ("the answers of the other nodes that write", None)

GrantPool = Callable[[Request, Device, Callable[[], Awaitable[Granted | Denied]]], Awaitable[Granted | Denied]]


class LeaseStage:
    """Acquires leases for requests, and explains refusals."""

    def __init__(
        self,
        node: str,
        devices: Devices,
        leases: Leases,
        manager: ManagerStage,
        fencings: ManagerFencings,
        fencer: Fencer,
        grant_pool: GrantPool,
    ) -> None:
        """``fencer`` switches off a blocking node, if the settings name fence agents.

        ``grant_pool(request, device, acquire)`` calls ``acquire``, unless another node has a member of the pool.
        """
        self._node, self._devices, self._leases = node, devices, leases
        self._manager, self._fencings, self._fencer = manager, fencings, fencer
        self._grant_pool = grant_pool

    async def check_leasable(self, request: Request) -> Verdict | None:
        """Refuse a device that cannot be leased, or that two nodes use.

        It needs a name in the store that means one disk on all nodes.
        """
        device = request.resolved.device
        if device is None or device.problem or not device.resources:
            reason = device.problem if device and device.problem else "what it touches could not be resolved"
            return request.refuse(Source.POLICY, reason)
        if double := self._devices.table.double_use_reason(device):
            remedy = (
                "end one of the two uses and check the filesystem; enforcer who; if that node is off: enforcer status"
            )
            return request.refuse(Source.STORE, double, remedy)
        objection = None if self._leases.is_covered(device) else await self._name_objection(request, device)
        if objection is not None:
            return request.refuse(Source.STORE, *objection)
        return GO_ON

    async def _name_objection(self, request: Request, device: Device) -> tuple[str, str] | None:
        """Return an objection to the names of the device with its remedy, or None.

        The daemon reads what other nodes publish within seconds after its start. A caller that comes earlier waits for
        that.
        """
        end_ns = request.deadline_ns - int(ANSWER_S * 1e9)
        while self._devices.other_nodes.names.is_unclear(device) and not self._devices.other_nodes.alone:
            if boot_ns() >= end_ns:
                return f"the lease store has not reported yet whether older nodes use {device.name}", "enforcer status"
            await asyncio.sleep(MIN_S)  # no event reports it
        return self._devices.other_nodes.names.objection(device)

    async def acquire(self, request: Request) -> Verdict | RetryableRefusal:
        """Acquire the leases. Return the permit with its token, or the refusal with all blockers."""
        device, asked_ns = request.resolved.device, boot_ns()
        assert device is not None, "check_leasable has refused it"
        request.unfinished |= request.decision.mode is not RuleMode.AUDIT and not self._leases.is_covered(device)
        takes_over = await purpose_of(request) is Purpose.USE
        outcome = await self._request_lease(request, device, takes_over=takes_over)
        if isinstance(outcome, Denied):
            return await self._handle_denial(request, outcome, takes_over=takes_over)
        shares = any(lease.mode is Mode.CW for lease in outcome.leases)
        if shares and request.check_writers and (denied := await during(_WRITERS, request.check_writers())):
            self._leases.acquirer.end_permit(request.permit_number)
            return await self._handle_denial(request, denied)
        if request.resolved.no_use:
            self._leases.keep_for_lost(outcome.leases)
        if boot_ns() - asked_ns > STALE_S * 1e9:  # the manager may have changed its mind
            objection = await self._manager.ask(request)
            if objection is not None:
                self._leases.acquirer.end_permit(request.permit_number)
                return objection if objection.min_wait_s else objection.verdict
        reason = "the lease is held here" + (FOR_A_READER if request.terms.mode is Mode.PR else "")
        if self._leases.waivers.is_needed():
            reason = f"{reason}; its deadline is waived, because this node writes to the device anyway"
        if request.opinion.kind is OpinionKind.VOUCHES:
            reason = f"{reason}, and {request.opinion.reason}"
        permit = request.permit(Source.STORE, reason)
        shared = request.terms.mode is Mode.CW or request.for_process
        return replace(permit, token=outcome.token, shared=shared, lease_mode=_granted_mode(outcome))

    async def _request_lease(self, request: Request, device: Device, *, takes_over: bool) -> Granted | Denied:
        intent = request.intent
        facts = {
            "fstype": intent.fstype,
            "target": intent.target,
            "comm": intent.caller.comm,
            "kind": str(intent.kind),
            "unit": intent.caller.unit,
            "uid": str(intent.caller.uid),
            "read_only": "yes" if intent.read_only else "",
            "volume": volume_name(device),
            **(intent.workload.facts() if intent.workload else {}),
        }

        async def acquire() -> Granted | Denied:
            return await self._leases.acquire(
                device,
                request.permit_number,
                {name: fact for name, fact in facts.items() if fact},
                budget_s=max(MIN_S, (request.deadline_ns - boot_ns()) / 1e9 - ANSWER_S),
                want=replace(request.terms, asker=caller_facts_of(request, device)),
                vouched=request.opinion.kind is OpinionKind.VOUCHES,
                others=tuple(other.dev for other in request.resolved.others),
                pools=request.pools,
                takes_over=takes_over,
            )

        try:
            return await (self._grant_pool(request, device, acquire) if request.pools else acquire())
        except EnforcerError as error:
            return Denied.from_error(error)

    async def _handle_denial(
        self, request: Request, denied: Denied, *, takes_over: bool = True
    ) -> Verdict | RetryableRefusal:
        if (denied.blocking or denied.users) and not request.holder_fenced:
            step(("the fencings of the cluster manager", None))
            request.holder_fenced = await self._fencings.check_fenced(denied.blocking + denied.users)
            if request.holder_fenced:
                return RetryableRefusal(self._refusal(request, denied), at_once=True)
        denied = self._fencings.explain(denied)
        if not takes_over:
            denied = _explain_no_takeover(request, denied)
        elif request.decision.mode is not RuleMode.AUDIT:
            denied = self._fencer.fence_blockers(denied)
        refusal = self._refusal(request, denied)
        if (denied.blocking or denied.ends_with_session) and takes_over and (min_wait_s := agents_wait_s(request)):
            # The holder was stopped or fenced.
            return RetryableRefusal(refusal, step=self._wait_step(denied), min_wait_s=min_wait_s)
        if denied.users:
            waits = denied.may_be_over and takes_over and request.decision.mode is not RuleMode.AUDIT
            return RetryableRefusal(
                refusal, step=("the use on {}", denied.users[0].lease.holder.node), min_wait_s=_PUBLISHED_S * waits
            )
        return (
            RetryableRefusal(refusal, step=self._wait_step(denied))
            if denied.status is LeaseStatus.ELSEWHERE
            else refusal
        )

    def _wait_step(self, denied: Denied) -> Step:
        """Name the wait for the next try."""
        if denied.ends_with_session:
            return "the end of the session of {}", denied.users[0].lease.holder.node
        node = denied.blocking[0].lease.holder.node if denied.blocking else "another use"
        if self._fencer.is_fencing_on_demand(node):
            return "the fence agent of {}", node
        return "the lease that {} holds", node

    def _refusal(self, request: Request, denied: Denied) -> Verdict:
        source = Source.VETO if denied.veto else Source.STORE
        reason = self._leases.kept.explain(self._reason(request, denied), denied.blocking)
        refusal = request.refuse(source, reason, _remedy(request, denied))
        return replace(refusal, blocking=denied.blocking, veto=denied.veto, needs_rebuild=denied.needs_rebuild)

    def _reason(self, request: Request, denied: Denied) -> str:
        """Return the reason of a refusal: the rule's message, if it has one and every holder lives.

        A stranded lease needs our own message.
        """
        template, intent = request.decision.message, request.intent
        if not template or not denied.blocking or any(b.liveness is not Liveness.LIVE for b in denied.blocking):
            return denied.reason
        if denied.remedy and request.pools:
            return denied.reason  # another member is in the way, and the rule's words are about this one
        lease = denied.blocking[0].lease
        text = message.render(
            template,
            {
                "device": intent.device.name if intent.device else intent.source,
                "holder": lease.holder.node,
                "since": lease.since,
                "fstype": intent.fstype,
                "target": intent.target,
                "node": self._node,
            },
        )
        pools = ", ".join(map(str, pools_in(lease.facts)))
        return f"{text} ({pools})" if pools else text


def _explain_no_takeover(request: Request, denied: Denied) -> Denied:
    """Add to the refusal why a holder that is gone was not taken over."""
    if not denied.blocking or not all(map(needs_takeover, denied.blocking)):
        return denied
    reason = denied.reason
    if all(map(may_take_over, denied.blocking)):
        reason = f"{denied.blocking[0].lease.holder.node} is gone, and its time to cut itself off is over"
    path = request.resolved.device.path if request.resolved.device else ""
    take = f"exec 9<>{path}; exec 9>&-"
    return replace(
        denied,
        reason=f"{reason}; this open of {path} by {request.caller.comm} is only a probe, and starts no takeover",
        remedy=f"to take it over as a mount would: {take}; if its holder is off for certain: {denied.remedy}",
    )


def _remedy(request: Request, denied: Denied) -> str:
    """Return the remedy of a refusal, with a hint for a program that may only want to read."""
    if denied.needs_shared_store and request.opinion.remedy:
        return f"{denied.remedy}; {request.opinion.remedy}"
    if denied.blocking and all(is_pool(held.lease.resource.lun) for held in denied.blocking):
        first = denied.remedy or f"end its use on {denied.blocking[0].lease.holder.node}"
        device = request.resolved.device
        wipe = f"wipefs -a {device.path if device and not request.resolved.others else 'DEVICE'}"
        return f"{first}; to reuse a disk that has left it: {wipe}; for a snapshot: pool_lease = false in its rule"
    hint = read_only_command(request.intent.caller.comm) if request.kind is UseKind.WRITE_OPEN else ""
    if request.kind is UseKind.MOUNT and request.intent.read_only:
        hint = _reader_hint(request, denied)
    if not hint or not denied.blocking or request.workload:  # nobody types the commands for a pod
        return denied.remedy
    first = denied.remedy or f"end its use on {denied.blocking[0].lease.holder.node}"
    return f"{first}; or, only to read: {hint}"


def _granted_mode(granted: Granted) -> Mode:
    """Return the mode of a grant. Of a set in several modes, the weakest counts.

    A lease that was held before may be stricter than wanted.
    """
    return next((lease.mode for lease in granted.leases if lease.mode is not Mode.EX), Mode.EX)


def _reader_hint(request: Request, denied: Denied) -> str:
    """Describe what a refused read-only mount needs to become a reader; "" if its type cannot."""
    found = request.resolved
    if found.fstype not in OBEYING_FSTYPES or found.device is None:
        return ""
    steps = []
    if request.terms.mode is not Mode.PR:
        steps.append("blockdev --setro " + " ".join(f"/dev/{name}" for name in found.device.name.split(", ")))
    if any(held.lease.mode is not Mode.PR for held in denied.blocking) and not request.decision.beside_writer:
        steps.append("set read_beside_writer = true in the rule")
    return ", ".join([*steps, "then mount again"])
