# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases the volumes of a guest's helpers before the guest arrives.

The target's swtpm opens its state only when the source has sent everything. If it is refused then, the target's QEMU
ends, and Proxmox VE stops the source all the same. So that lease is taken while the QEMU opens its own disk. If it
cannot be had, the QEMU is refused, and the guest runs on at the source.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import partial

from enforcer.daemon.leases.grant.sharing import Want
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.guest_wishes import OwnWishes
from enforcer.daemon.lvm.handovers import RESERVED, UNRESERVE
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages import agreement
from enforcer.daemon.usage.counts import PROGRAM_NS, running
from enforcer.model.disks.resource import Device, Mode, ResourceId, UseKind
from enforcer.model.disks.volumes import volume_name
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import Denied, HeldLease, Lease, Liveness, Standing
from enforcer.model.request_clock import during
from enforcer.model.steps import STORE
from enforcer.storage.guests import helpers as guest_helpers
from enforcer.storage.guests import qemu as guests
from enforcer.storage.guests.helpers import Helper
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_KEEP_S = 0.5  # between two looks at a helper that has not opened its volume yet
_PERMITS = itertools.count(-(1 << 96), -1)  # negative, as those for a process, and far from the numbers of requests


class HelperVolumes:
    """The leases that this node has taken for helpers that have not opened their volumes yet."""

    def __init__(
        self,
        client: LeaseClient,
        parts: VolumeParts,
        wishes: OwnWishes,
        becomes_heir: Callable[[Device, guests.Process, int, Lease], bool],
    ) -> None:
        """``becomes_heir(device, process, pid, source's lease)`` is False if another process has taken the offer."""
        self._client = client
        self._parts = parts
        self._wishes = wishes
        self._becomes_heir = becomes_heir
        self._waiting: dict[ResourceId, int] = {}  # the helper's pid

    def are_for(self, device: Device, pid: int) -> bool:
        """Tell whether the device was leased for this process."""
        return any(self._waiting.get(resource) == pid for resource in device.resources)

    async def lease(self, request: Request) -> Verdict | None:
        """Lease what the helpers of a QEMU will open, or refuse that QEMU. It has just taken a hand-over."""
        pid = request.entry.tgid
        qemu = await asyncio.to_thread(guests.process, pid)
        if not qemu.may_have_helpers:
            return GO_ON
        try:
            helpers = await self._parts.maps.disks.ask(guest_helpers.LOOK, pid, partial(guest_helpers.helpers_of, pid))
            for helper in helpers:
                for known in filter(None, map(self._parts.devices.known.get, helper.later)):
                    enforced = known.guarding.guarded and not known.guarding.audit
                    if enforced and (denied := await self._lease_one(request, qemu, helper, known.device)):
                        name = volume_name(known.device) or known.device.name
                        needs = f"{for_terminal(helper.process.comm)} will open {name} when this guest arrives"
                        return _refusal(request, f"{needs}, but {denied.reason}", denied.remedy)
        except (EnforcerError, TimeoutError) as error:
            why = f"the volumes of this guest's helpers cannot be leased: {str(error) or 'no answer'}"
            return _refusal(request, why, "migrate again")
        return GO_ON

    async def _lease_one(self, request: Request, qemu: guests.Process, helper: Helper, device: Device) -> Denied | None:
        """Wish for a hand-over, wait for it, and take it. A device that no other node writes needs none."""
        pid = request.entry.tgid
        await self._parts.wishes.end(request.number)  # the source answers one wish of a process at a time
        while not self.are_for(device, helper.pid) and (blocking := await self._writers_elsewhere(device)):
            source = blocking[0].lease
            node = source.holder.node
            if any(map(self._parts.reserved, device.resources)):
                return Denied(Standing.ELSEWHERE, RESERVED, remedy=UNRESERVE)
            if any(h.liveness is not Liveness.LIVE or h.lease.resource not in device.resources for h in blocking):
                return Denied(Standing.ELSEWHERE, f"{node} cannot hand it over", remedy="enforcer who")
            offered = self._is_offered(source, qemu, pid, helper)
            if offered:
                if self._becomes_heir(device, helper.process, helper.pid, source):
                    return await self._take(request, helper, device, source)
            elif helper.tied:
                await self._wishes.make(request.number, source.resource, qemu, pid)
            if not (helper.tied and qemu.may_be_target) or boot_ns() >= agreement.soon_ns(request):
                if offered:
                    why = "another process here has taken its hand-over"
                    return Denied(Standing.ELSEWHERE, why, remedy="end what is left of the last try, and migrate again")
                why = f"{node} does not hand it over" if helper.tied else "no socket ties it to this QEMU"
                by_hand = f"enforcer handover {volume_name(device) or source.resource} --to {self._client.me.node}"
                return Denied(Standing.ELSEWHERE, why, remedy=f"migrate again after this on {node}: {by_hand}")
            request.waited_for = f"the volume of this guest's helper is in use on {node}"
            await asyncio.sleep(agreement.SOON_POLL_S)
        return None

    async def _writers_elsewhere(self, device: Device) -> list[HeldLease]:
        found: list[HeldLease] = []
        for lun in {resource.lun for resource in device.resources}:
            found += await during(STORE, self._client.store.leases(lun))
        others = (held for held in found if held.lease.mode is Mode.EX and not self._client.is_mine(held))
        return [held for held in others if any(map(held.lease.resource.meets, device.resources))]

    def _is_offered(self, source: Lease, qemu: guests.Process, pid: int, helper: Helper) -> bool:
        """Tell whether the lease names the helper's program, as an offer by hand does, or its QEMU."""
        offer = source.handover
        if offer is None or not offer.goes_to(self._client.me):
            return False
        return offer.guest == helper.process.heir_as or (helper.tied and self._wishes.is_for(offer, qemu, pid))

    async def _take(self, request: Request, helper: Helper, device: Device, source: Lease) -> Denied | None:
        permit = next(_PERMITS)
        facts = {"comm": helper.process.comm, "kind": str(UseKind.WRITE_OPEN), "volume": volume_name(device)}
        outcome = await self._parts.leases.acquire(
            device,
            permit,
            {name: fact for name, fact in facts.items() if fact},
            budget_s=max(0.1, (request.deadline_ns - boot_ns()) / 1e9 - 0.5),
            want=Want(handover=source.handover, check=partial(self._parts.old_maps.against_use, (device,))),
        )
        if isinstance(outcome, Denied):
            return outcome
        self._waiting.update(dict.fromkeys(device.resources, helper.pid))
        self._parts.upkeep.start(self._keep(permit, device, helper.pid, request.entry.tgid))
        return None

    async def _keep(self, permit: int, device: Device, helper: int, qemu: int) -> None:
        """Keep the lease until the helper opens the device, or one of the two processes ends. That may take hours."""
        leases = self._parts.leases
        try:
            while running(helper) is not None and running(qemu) is not None:
                kept = [held for held in filter(None, map(leases.of, device.resources)) if permit in held.permits]
                if not kept or (
                    leases.uses.seems_used(device.dev) and helper in leases.uses.writers().get(device.dev, ())
                ):
                    break
                for held in kept:
                    held.permits[permit] = max(held.permits[permit], boot_ns() + 4 * PROGRAM_NS)
                await asyncio.sleep(_KEEP_S)
        finally:
            for resource in device.resources:
                if self._waiting.get(resource) == helper:
                    del self._waiting[resource]
            leases.taking.permit_over(permit)


def _refusal(request: Request, reason: str, remedy: str) -> Verdict:
    request.waited_for = ""  # or the record would add the reason of the QEMU's own wait
    return request.refuse(Source.STORE, reason, remedy)
