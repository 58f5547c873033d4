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

from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.guest_wishes import OwnGuestWishes
from enforcer.daemon.lvm.handovers import RESERVED, UNRESERVE
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages import agreement_stage
from enforcer.daemon.usage.counts import PROGRAM_NS, process_name
from enforcer.model.disks.resource import Device, Mode, ResourceId, UseKind
from enforcer.model.disks.volumes import volume_name
from enforcer.model.intent import Source, Verdict
from enforcer.model.lease import Denied, HeldLease, Lease, LeaseStatus, Liveness
from enforcer.model.request_clock import during
from enforcer.model.steps import STORE
from enforcer.storage.guests import helpers as guest_helpers
from enforcer.storage.guests import qemu as guests
from enforcer.storage.guests.helpers import GuestHelper
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_KEEP_S = 0.5  # between two checks of a helper that has not opened its volume yet
_PERMITS = itertools.count(-(1 << 96), -1)  # negative, as those for a process, and far from the numbers of requests


class HelperVolumes:
    """The leases that this node has taken for helpers that have not opened their volumes yet."""

    def __init__(
        self,
        client: LeaseClient,
        parts: VolumeParts,
        wishes: OwnGuestWishes,
        becomes_heir: Callable[[Device, guests.GuestProcess, int, Lease], bool],
    ) -> None:
        """Start without leases for helpers.

        ``becomes_heir(device, process, pid, source's lease)`` is False if another process has taken the offer.
        """
        self._client = client
        self._parts = parts
        self._wishes = wishes
        self._becomes_heir = becomes_heir
        self._waiting: dict[ResourceId, int] = {}  # the helper's pid

    def is_leased_for(self, device: Device, pid: int) -> bool:
        """Return True if the device was leased for this process."""
        return any(self._waiting.get(resource) == pid for resource in device.resources)

    async def lease(self, request: Request) -> Verdict | None:
        """Lease what the helpers of a QEMU will open, or refuse that QEMU. It has just taken a hand-over."""
        pid = request.entry.tgid
        qemu = await asyncio.to_thread(guests.read_process, pid)
        if not qemu.may_have_helpers:
            return GO_ON
        try:
            helpers = await self._parts.maps.disks.ask(
                guest_helpers.HELPER_SCAN_WAIT, pid, partial(guest_helpers.helpers_of, pid)
            )
            for helper in helpers:
                for known in filter(None, map(self._parts.devices.known.get, helper.unopened_devices)):
                    enforced = known.guarding.guarded and not known.guarding.audit
                    if enforced and (denied := await self._lease_one(request, qemu, helper, known.device)):
                        name = volume_name(known.device) or known.device.name
                        needs = f"{for_terminal(helper.process.comm)} will open {name} when this guest arrives"
                        return _refusal(request, f"{needs}, but {denied.reason}", denied.remedy)
        except (EnforcerError, TimeoutError) as error:
            reason = f"the volumes of this guest's helpers cannot be leased: {str(error) or 'no answer'}"
            return _refusal(request, reason, "migrate again")
        return GO_ON

    async def _lease_one(
        self, request: Request, qemu: guests.GuestProcess, helper: GuestHelper, device: Device
    ) -> Denied | None:
        """Wish for a hand-over, wait for it, and take it. A device that no other node writes needs none."""
        pid = request.entry.tgid
        await self._parts.wishes.withdraw(request.number)  # the source answers one wish of a process at a time
        while not self.is_leased_for(device, helper.pid) and (blocking := await self._writers_elsewhere(device)):
            source = blocking[0].lease
            node = source.holder.node
            if any(map(self._parts.is_reserved, device.resources)):
                return Denied(LeaseStatus.ELSEWHERE, RESERVED, remedy=UNRESERVE)
            if any(h.liveness is not Liveness.LIVE or h.lease.resource not in device.resources for h in blocking):
                return Denied(LeaseStatus.ELSEWHERE, f"{node} cannot hand it over", remedy="enforcer who")
            offered = self._is_offered(source, qemu, pid, helper)
            if offered:
                if self._becomes_heir(device, helper.process, helper.pid, source):
                    return await self._acquire(request, helper, device, source)
            elif helper.tied:
                await self._wishes.publish(request.number, source.resource, qemu, pid)
            if not (helper.tied and qemu.may_be_target) or boot_ns() >= agreement_stage.last_try_ns(request):
                if offered:
                    reason = "another process here has taken its hand-over"
                    return Denied(
                        LeaseStatus.ELSEWHERE, reason, remedy="end what is left of the last try, and migrate again"
                    )
                reason = f"{node} does not hand it over" if helper.tied else "no socket ties it to this QEMU"
                by_hand = f"enforcer handover {volume_name(device) or source.resource} --to {self._client.me.node}"
                return Denied(LeaseStatus.ELSEWHERE, reason, remedy=f"migrate again after this on {node}: {by_hand}")
            request.wait_reason = f"the volume of this guest's helper is in use on {node}"
            await asyncio.sleep(agreement_stage.SOON_POLL_S)
        return None

    async def _writers_elsewhere(self, device: Device) -> list[HeldLease]:
        found: list[HeldLease] = []
        for lun in {resource.lun for resource in device.resources}:
            found += await during(STORE, self._client.store.leases(lun))
        others = (held for held in found if held.lease.mode is Mode.EX and not self._client.is_mine(held))
        return [held for held in others if any(map(held.lease.resource.overlaps, device.resources))]

    def _is_offered(self, source: Lease, qemu: guests.GuestProcess, pid: int, helper: GuestHelper) -> bool:
        """Return True if the lease names the helper's program, as a manual offer does, or its QEMU."""
        offer = source.handover
        if offer is None or not offer.goes_to(self._client.me):
            return False
        return offer.guest == helper.process.heir_name or (helper.tied and self._wishes.is_for(offer, qemu, pid))

    async def _acquire(self, request: Request, helper: GuestHelper, device: Device, source: Lease) -> Denied | None:
        permit = next(_PERMITS)
        facts = {"comm": helper.process.comm, "kind": str(UseKind.WRITE_OPEN), "volume": volume_name(device)}
        outcome = await self._parts.leases.acquire(
            device,
            permit,
            {name: fact for name, fact in facts.items() if fact},
            budget_s=max(0.1, (request.deadline_ns - boot_ns()) / 1e9 - 0.5),
            want=LeaseTerms(handover=source.handover, check=partial(self._parts.old_maps.check_use, (device,))),
        )
        if isinstance(outcome, Denied):
            return outcome
        self._waiting.update(dict.fromkeys(device.resources, helper.pid))
        self._parts.upkeep.start(self._keep_until_opened(permit, device, helper.pid, request.entry.tgid))
        return None

    async def _keep_until_opened(self, permit: int, device: Device, helper: int, qemu: int) -> None:
        """Keep the lease until the helper opens the device, or one of the two processes ends. That may take hours."""
        leases = self._parts.leases
        try:
            while process_name(helper) is not None and process_name(qemu) is not None:
                kept = [held for held in filter(None, map(leases.get, device.resources)) if permit in held.permits]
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
            leases.acquirer.end_permit(permit)


def _refusal(request: Request, reason: str, remedy: str) -> Verdict:
    request.wait_reason = ""  # or the record would add the reason of the QEMU's own wait
    return request.refuse(Source.STORE, reason, remedy)
