# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that asks the cluster manager, before the lease store: an objection costs no lease.

Both must agree to a use. The manager can also vouch for a use: it does so when it starts a resource of its own here.
Then the store for one node grants a lease although other nodes see the LUN. The manager's word holds for that one
request and its device, not for the LUN and not for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.cluster.view import ClusterView, Opinion, Site, Stance, Use
from enforcer.model.clock import boot_ns
from enforcer.model.files import cached_stat
from enforcer.model.intent import Source
from enforcer.model.lease import Denied, Standing
from enforcer.model.request_clock import during
from enforcer.model.resource import Device, DevNum, UseKind
from enforcer.storage.in_time import InTime
from enforcer.storage.nodes import number_of
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.requests.request import GO_ON, NotYet, Request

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


class Consent:
    """What the cluster manager says of a use."""

    def __init__(self, view: ClusterView, leases: Leases) -> None:
        self._view, self._leases = view, leases
        self._step = ("the cluster manager ({})", view.name)

    async def ask(self, request: Request) -> NotYet | None:
        """Write down the manager's opinion. An objection is a refusal that may be over soon."""
        opinion = request.opinion = await self._opinion(request)
        if not opinion.objects:
            return GO_ON
        refusal = replace(request.refuse(Source.VIEW, opinion.reason, opinion.remedy), veto=self._view.name)
        return NotYet(refusal, step=("the consent of {}", self._view.name))

    async def has_a_say(self, request: Request, volume: Device) -> bool:
        """True if the manager manages the volume or its group, or cannot tell."""
        left_s = (request.deadline_ns - boot_ns()) / 1e9
        use = Use(volume.dev, volume.resources, volume.aliases, request.kind, budget_s=left_s * SHARE)
        opinion = await during(self._step, self._view.opinion(use))
        return opinion.stance is not Stance.NO_OBJECTION or bool(opinion.resource)

    async def _opinion(self, request: Request) -> Opinion:
        device = request.found.device
        ends = request.caller.syscall == "swapoff"  # an end is never refused
        if device is None or (ends and self._leases.covered(device)):
            return Opinion(Stance.NO_OBJECTION, "")
        dev = request.found.dev
        left_s = (request.deadline_ns - boot_ns()) / 1e9 - _ANSWER_S
        use = Use(dev, device.resources, device.aliases, request.kind, tid=request.entry.tid, budget_s=left_s)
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
