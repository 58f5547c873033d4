# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that asks the cluster manager before the lease store, so an objection costs no lease.

Both must agree to a use. The manager can also vouch for a use: it does so when it starts a resource of its own here.
Then the single-node store grants a lease although other nodes see the LUN. The manager vouches only for that one
request and its device, not for the LUN and not for a period.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.cluster.pacemaker.pacemaker_caller import STARTS, identify_caller
from enforcer.cluster.view import ClusterView, NoCluster, Opinion, OpinionKind, ResolvedDevice, UseQuery
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.purpose import Purpose, purpose_of
from enforcer.daemon.requests.request import GO_ON, Request, RetryableRefusal
from enforcer.daemon.requests.storage_tools import tool_of
from enforcer.kernel.abi import AskFlag
from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.request_clock import during
from enforcer.policy.rules import RuleMode
from enforcer.storage.identity import names
from enforcer.storage.nodes import number_of
from enforcer.storage.timed_calls import TimedCalls
from enforcer.util.clock import boot_ns

ACQUIRE_S = 3.0
TIME_SHARE = 0.7  # of the time that the caller has left, for a question without whose answer the request goes on
_ANSWER_S = 1.0  # of the caller's time is kept to end a silent program, and to refuse
_PATHS = TimedCalls(0.5)  # one may lead through the filesystem of a dead server; the request goes on without it


def locate(path: str, resolve: Callable[[DevNum], Device]) -> ResolvedDevice | None:
    """Resolve a device path of the manager's configuration here; None if it is no block device.

    It blocks, so do not call it on the loop.
    """
    try:
        dev = number_of(_PATHS.call(path, partial(cached_stat, Path(path))))
        return ResolvedDevice(dev, resolve(dev).resources) if dev is not None else None
    except OSError:
        return None


def agents_wait_s(request: Request) -> float:
    """Return how long a caller waits although its rule has no ``wait``.

    Pacemaker repeats no failed start or stop.
    """
    waits = request.opinion.is_for_agent and request.decision.mode is not RuleMode.AUDIT
    return (request.deadline_ns - request.asked_ns) / 1e9 if waits else 0.0


class ManagerStage:
    """Asks the cluster manager for its opinion of a use."""

    def __init__(self, view: ClusterView, leases: Leases, lvm_programs: Sequence[str]) -> None:
        self._lvm_programs = lvm_programs
        self._view, self._leases = view, leases
        self._step = ("the cluster manager ({})", view.name)

    async def ask(self, request: Request) -> RetryableRefusal | None:
        """Record the manager's opinion in the request. An objection is a refusal that may be over soon."""
        opinion = request.opinion = await self._opinion(request)
        if not opinion.objects:
            return GO_ON
        refusal = replace(request.refuse(Source.VIEW, opinion.reason, opinion.remedy), veto=self._view.name)
        min_wait_s = agents_wait_s(request) if opinion.may_pass and await purpose_of(request) is Purpose.USE else 0.0
        return RetryableRefusal(refusal, step=("the consent of {}", self._view.name), min_wait_s=min_wait_s)

    async def judge_leased_open(self, request: Request) -> Verdict | None:
        """Judge an open of a device that the single-node store has leased.

        That lease would not prevent a move.
        """
        if AskFlag.LEASED not in request.entry.flags:
            return GO_ON
        if await purpose_of(request) is Purpose.USE and (objection := await self.ask(request)):
            return objection.verdict
        return replace(request.permit(Source.STORE, "the lease is held here"), final=False)

    async def manages_whole_group(self, request: Request, volume: Device) -> bool:
        """Return True if the manager moves the volume's group as a whole, or if that is unknown."""
        budget_s = (request.deadline_ns - boot_ns()) / 1e9 * TIME_SHARE
        use = UseQuery(
            volume.dev, volume.resources, volume.aliases, request.kind, tid=request.entry.tid, budget_s=budget_s
        )
        opinion = await during(self._step, self._view.opinion(use))
        return not opinion.by_volume and (opinion.kind is not OpinionKind.NO_OBJECTION or bool(opinion.resource))

    async def _opinion(self, request: Request) -> Opinion:
        device, table = request.resolved.device, request.resolved.named_table
        ends = request.caller.syscall == "swapoff"  # an end is never refused
        if device is None or isinstance(self._view, NoCluster) or (ends and self._leases.is_covered(device)):
            return Opinion(OpinionKind.NO_OBJECTION, "")
        use = UseQuery(
            request.resolved.dev,
            device.resources,
            (*device.aliases, *(names.map_aliases(table.name, table.uuid) if table else ())),
            request.kind,
            tid=request.entry.tid,
            budget_s=(request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S,
            tool=tool_of(request, self._lvm_programs),
            is_disk=device.start is not None,
            reloads=table.dev if table else None,
            leased=AskFlag.LEASED in request.entry.flags,
        )
        return await during(self._step, self._view.opinion(use))

    async def acquire_for_existing_use(self, device: Device) -> Denied | None:
        """Lease a device whose use began without a request. Return the objection, if any.

        A device that the manager knows to be active elsewhere is leased all the same: that keeps others out, and the
        objection is reported.
        """
        use = UseQuery(device.dev, device.resources, device.aliases, UseKind.MOUNT, running=True)
        opinion = await self._view.opinion(use)
        vouched = opinion.kind is OpinionKind.VOUCHES
        denied = await self._leases.acquire_for_existing_use(device, vouched=vouched, budget_s=ACQUIRE_S)
        if denied is None and opinion.objects and opinion.holder:
            return Denied(LeaseStatus.ELSEWHERE, opinion.reason, remedy=opinion.remedy)
        return denied


async def starting_agent_pid(manager: ManagerStage, request: Request) -> int:
    """Return the pid of the calling agent, if it starts a group that moves as a whole; otherwise 0."""
    if isinstance(manager._view, NoCluster):
        return 0
    origin = await asyncio.to_thread(identify_caller, request.entry.tid)
    if origin.action not in STARTS:
        return 0
    opinion = await manager._opinion(request)
    return origin.pid if opinion.kind is OpinionKind.VOUCHES and not opinion.by_volume else 0


async def present_peers(manager: ManagerStage, request: Request) -> frozenset[str]:
    """Name Pacemaker's other nodes, if all are present and it would have to be read for the agent that asks."""
    if manager._view.name != "pacemaker":
        return frozenset()
    from enforcer.cluster.pacemaker.pacemaker import peers_for_agent  # a node without Pacemaker does not load it

    return await peers_for_agent(manager._view, request.entry.tid)
