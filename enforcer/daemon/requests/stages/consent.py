# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that asks the cluster manager, before the lease store: an objection costs no lease.

Both must agree to a use. The manager can also vouch for a use: it does so when it starts a resource of its own here.
Then the store for one node grants a lease although other nodes see the LUN. The manager's word holds for that one
request and its device, not for the LUN and not for a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.cluster.pacemaker.pacemaker_caller import STARTS, caller
from enforcer.cluster.view import ClusterView, NoCluster, Opinion, Site, Stance, Use
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.purpose import Purpose, purpose_of
from enforcer.daemon.requests.request import GO_ON, NotYet, Request
from enforcer.daemon.requests.tools import tool_of
from enforcer.kernel.abi import AskFlag
from enforcer.linux.files.file_stat import cached_stat
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import Denied, Standing
from enforcer.model.request_clock import during
from enforcer.policy.rules import RuleMode
from enforcer.storage.identity import names
from enforcer.storage.in_time import InTime
from enforcer.storage.nodes import number_of
from enforcer.util.clock import boot_ns

TAKE_S = 3.0
SHARE = 0.7  # of the time that the caller has left, for a question without whose answer the request goes on
_ANSWER_S = 1.0  # of the caller's time is kept to end a silent program, and to refuse
_PATHS = InTime(0.5)  # one may lead through the filesystem of a dead server; the request goes on without it


def locate(path: str, resolve: Callable[[DevNum], Device]) -> Site | None:
    """What a device path of the manager's configuration is here now, None for no block device. Not for the loop."""
    try:
        dev = number_of(_PATHS.ask(path, partial(cached_stat, Path(path))))
        return Site(dev, resolve(dev).resources) if dev is not None else None
    except OSError:
        return None


def agents_wait_s(request: Request) -> float:
    """Tell how long a caller waits although its rule has no ``wait``. Pacemaker repeats no failed start or stop."""
    waits = request.opinion.is_for_agent and request.decision.mode is not RuleMode.AUDIT
    return (request.deadline_ns - request.asked_ns) / 1e9 if waits else 0.0


class Consent:
    """What the cluster manager says of a use."""

    def __init__(self, view: ClusterView, leases: Leases, lvm_programs: Sequence[str]) -> None:
        self._lvm_programs = lvm_programs
        self._view, self._leases = view, leases
        self._step = ("the cluster manager ({})", view.name)

    async def ask(self, request: Request) -> NotYet | None:
        """Write down the manager's opinion. An objection is a refusal that may be over soon."""
        opinion = request.opinion = await self._opinion(request)
        if not opinion.objects:
            return GO_ON
        refusal = replace(request.refuse(Source.VIEW, opinion.reason, opinion.remedy), veto=self._view.name)
        least_s = agents_wait_s(request) if opinion.may_pass and await purpose_of(request) is Purpose.USE else 0.0
        return NotYet(refusal, step=("the consent of {}", self._view.name), least_s=least_s)

    async def under_lease(self, request: Request) -> Verdict | None:
        """Judge an open of what the store for one node has leased. That lease would not hold a move up."""
        if AskFlag.LEASED not in request.entry.flags:
            return GO_ON
        if await purpose_of(request) is Purpose.USE and (objection := await self.ask(request)):
            return objection.verdict
        return replace(request.permit(Source.STORE, "the lease is held here"), final=False)

    async def has_a_say(self, request: Request, volume: Device) -> bool:
        """True if the manager moves the volume's group as a whole, or cannot tell."""
        budget_s = (request.deadline_ns - boot_ns()) / 1e9 * SHARE
        use = Use(volume.dev, volume.resources, volume.aliases, request.kind, tid=request.entry.tid, budget_s=budget_s)
        opinion = await during(self._step, self._view.opinion(use))
        return not opinion.by_volume and (opinion.stance is not Stance.NO_OBJECTION or bool(opinion.resource))

    async def _opinion(self, request: Request) -> Opinion:
        device, table = request.found.device, request.found.named
        ends = request.caller.syscall == "swapoff"  # an end is never refused
        if device is None or isinstance(self._view, NoCluster) or (ends and self._leases.covered(device)):
            return Opinion(Stance.NO_OBJECTION, "")
        use = Use(
            request.found.dev,
            device.resources,
            (*device.aliases, *(names.of_map(table.name, table.uuid) if table else ())),
            request.kind,
            tid=request.entry.tid,
            budget_s=(request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S,
            tool=tool_of(request, self._lvm_programs),
            is_disk=device.start is not None,
            reloads=table.dev if table else None,
            leased=AskFlag.LEASED in request.entry.flags,
        )
        return await during(self._step, self._view.opinion(use))

    async def take_in_use(self, device: Device) -> Denied | None:
        """The lease of what was in use before anybody asked; what speaks against it, if anything does.

        What the manager knows to be active elsewhere is leased all the same: it keeps others out, and it is told.
        """
        use = Use(device.dev, device.resources, device.aliases, UseKind.MOUNT, running=True)
        opinion = await self._view.opinion(use)
        vouched = opinion.stance is Stance.VOUCHES
        denied = await self._leases.take_in_use(device, vouched=vouched, budget_s=TAKE_S)
        if denied is None and opinion.objects and opinion.holder:
            return Denied(Standing.ELSEWHERE, opinion.reason, remedy=opinion.remedy)
        return denied


async def starting_agent(consent: Consent, request: Request) -> int:
    """Return the process of the agent that asks while it starts a group which moves as a whole; 0 for other callers."""
    if isinstance(consent._view, NoCluster):
        return 0
    who = await asyncio.to_thread(caller, request.entry.tid)
    if who.action not in STARTS:
        return 0
    opinion = await consent._opinion(request)
    return who.pid if opinion.stance is Stance.VOUCHES and not opinion.by_volume else 0


async def present_peers(consent: Consent, request: Request) -> frozenset[str]:
    """Name Pacemaker's other nodes, if all are present and it would have to be read for the agent that asks."""
    if consent._view.name != "pacemaker":
        return frozenset()
    from enforcer.cluster.pacemaker.pacemaker import peers_for_agent  # a node without Pacemaker does not load it

    return await peers_for_agent(consent._view, request.entry.tid)
