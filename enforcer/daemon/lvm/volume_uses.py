# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for the use of a logical volume, and for the target of a live migration on any disk."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from functools import partial

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.leases.grant.sharing import Check
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.guest_wishes import OwnWishes
from enforcer.daemon.lvm.handovers import RESERVED, UNRESERVE
from enforcer.daemon.lvm.helper_volumes import HelperVolumes
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement import Agreement
from enforcer.daemon.requests.volume_words import all_live, of_restore
from enforcer.daemon.usage.counts import running
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, ResourceId, UseKind
from enforcer.model.disks.volumes import is_change, is_volume, lies_on_volumes
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import Denied, Holder, Lease
from enforcer.storage.guests import helpers, qemu
from enforcer.storage.guests.helpers import Served
from enforcer.storage.guests.incoming import Channel
from enforcer.storage.lvm.commands import is_command
from enforcer.util.clock import boot_ns
from enforcer.util.replace import replace

# A lease outlives its use for a moment. Nothing shows whether that use has ended, so a rule must ask for a longer wait.
LEAVING_NS = 3_000_000_000
# libvirt opens each disk for writing on both sides of a migration, only to lock it while it changes the file's owner.
# It goes on after EROFS, and after no other refusal (virSecurityManagerMetadataLock, security_manager.c of 9.0).
LIBVIRT = ("/libvirtd", "/virtqemud")


def vetoed(request: Request, denied: Denied) -> Verdict:
    """The refusal for a map that is not what its group says."""
    return replace(request.refuse(Source.VETO, denied.reason, denied.remedy), veto=denied.veto)


async def is_leaving(request: Request, refusal: Verdict) -> bool:
    """True if what is in the way is about to go: a command of LVM, or the lease of a volume that it has removed."""
    if not all_live(refusal):
        return False
    if all(is_change(held.lease.resource) for held in refusal.blocking):
        return True
    wanted = request.found.device.resources if request.found.device else ()
    passing = (
        not any(map(lease.resource.meets, wanted))
        or (is_command(lease.facts.get("comm", "")) and lease.facts.get("kind") == UseKind.WRITE_OPEN)
        for lease in (held.lease for held in refusal.blocking)
    )
    # A lease names the command that took it even while a mount keeps it.
    return all(passing) and boot_ns() - request.entry.asked_ns < LEAVING_NS


class _OldMap(Exception):
    """Ends the wait for a lease that is only in the way of an old map."""

    def __init__(self, denied: Denied) -> None:
        super().__init__(denied.reason)
        self.denied = denied


def _by_sectors(device: Device, refusal: Verdict) -> bool:
    """Tell whether another volume is in the way. Then this map may be at fault, and not the other node's."""
    return any(not any(map(held.lease.resource.meets, device.resources)) for held in refusal.blocking)


def _unless_old(
    goes_soon: Callable[[Verdict], Awaitable[bool]], device: Device, check: Check
) -> Callable[[Verdict], Awaitable[bool]]:
    """Compare the map once before its caller waits for another volume, so that time is left for a reload."""
    compared = False

    async def waits(refusal: Verdict) -> bool:
        nonlocal compared
        if not compared and _by_sectors(device, refusal):
            compared = True
            if denied := await check(GrantReads({})):
                raise _OldMap(denied)
        return await goes_soon(refusal)

    return waits


class VolumeUses:
    """Takes the lease of a volume, and compares its map with its group before anybody can write."""

    def __init__(self, me: Holder, parts: VolumeParts, agreement: Agreement, client: LeaseClient) -> None:
        """``client``: to lease the volumes of a guest's helpers before the guest arrives."""
        self._me, self._parts, self._agreement = me, parts, agreement
        self._wishes = OwnWishes(parts.wishes)
        self._heirs: dict[ResourceId, tuple[int, int]] = {}  # who has taken an offer last, and that offer's token
        self._helpers = HelperVolumes(client, parts, self._wishes, self._becomes_heir)

    async def judge(self, request: Request) -> Verdict | None:
        """Other devices go on to the next stage, unless a program opens them: it may be an heir."""
        device, parts = request.found.device, self._parts
        opens = request.entry.op is abi.Op.FILE_OPEN and request.kind is UseKind.WRITE_OPEN
        if device is None or not (opens or lies_on_volumes(device)):
            return GO_ON
        check = partial(request.check_maps or parts.old_maps.against_use, (device, *request.found.others))
        request.want = replace(request.want, check=check)
        request.for_process = request.kind is UseKind.DM_LOAD
        try:
            handover = parts.leases.as_held(device).handover if opens else None
            is_admitted = handover is not None and self._is_admitted(request, device)
            if is_admitted:
                request.want, request.for_process = replace(request.want, handover=handover), True
            goes_soon = partial(self._moves_here, request, {}) if opens else partial(is_leaving, request)
            verdict = await self._agreement.reach(request, _unless_old(goes_soon, device, check))
            if verdict.effect is Effect.PERMIT and request.want.handover and not is_admitted:
                verdict = await self._helpers.lease(request) or verdict
        except _OldMap as old_map:
            verdict = vetoed(request, old_map.denied)
        finally:
            parts.upkeep.start(parts.wishes.end(request.number))
            if request.for_process:
                parts.upkeep.start(parts.upkeep.keep_permit(request.permit_number, request.entry.tgid))
        if request.want.handover is not None:
            parts.double_writes.begin(device.resources)
        if opens and (verdict.blocking or verdict.source is Source.VETO) and request.caller.exe.endswith(LIBVIRT):
            return replace(verdict, errno=errno.EROFS)
        old = await check(GrantReads({})) if _by_sectors(device, verdict) else None
        return vetoed(request, old) if old else await self._for_guest(request, device, verdict)

    def _is_admitted(self, request: Request, device: Device) -> bool:
        """True if the caller has the device open for writing already, or is the helper for which it was leased."""
        pid = request.entry.tgid
        if self._helpers.are_for(device, pid):
            return True
        return pid in self._parts.leases.uses.writers().get(device.dev, ())

    async def _moves_here(self, request: Request, served: dict[int, Served | None], refusal: Verdict) -> bool:
        """True for the target of a migration, or its helper. It takes a hand-over that is offered, or wishes for one.

        ``served`` remembers the caller's guest between the tries of one request.
        """
        device, pid = request.found.device, request.entry.tgid
        if device is None or not all_live(refusal):
            return False
        lease = refusal.blocking[0].lease
        if pid not in served:
            served[pid] = await self._arriving_guest_of(pid)
        guest = served[pid]
        if not (lies_on_volumes(device) or qemu.is_qemu(request.caller.comm) or lease.handover or guest):
            return False
        below = {whole for resource in device.resources for whole in resource.wholes()[:-1] if is_volume(whole)}
        if any(held.lease.resource in below for held in refusal.blocking):
            return await is_leaving(request, refusal)  # a pool or RAID keeps its lease as long as it is active
        caller = await asyncio.to_thread(qemu.process, pid)
        if qemu.is_qemu(caller.comm):
            if not caller.incoming and caller.unproven is Channel.NONE:
                return await is_leaving(request, refusal)
            if await asyncio.to_thread(qemu.has_open, pid, device.dev):
                return True  # it has only read so far: such a QEMU writes after the other one has closed the disk
        guest = guest or Served(pid, caller)
        request.want = replace(request.want, handover=None)
        if self._can_be_handed_over(device, refusal):
            offer = lease.handover
            named = ((caller, pid), (guest.qemu, guest.pid))
            if offer and offer.goes_to(self._me) and any(self._wishes.is_for(offer, *each) for each in named):
                return self._takes(request, device, caller, lease)
            await self._wishes.make(request.number, lease.resource, guest.qemu, guest.pid)
        return guest.qemu.may_be_target or await is_leaving(request, refusal)

    async def _arriving_guest_of(self, pid: int) -> Served | None:
        """Find the guest whose helper this is, if that guest may migrate to this node."""
        try:
            served = await self._parts.maps.disks.ask(helpers.LOOK, pid, partial(helpers.guest_of, pid))
        except TimeoutError:
            return None
        return served if served and served.qemu.guest and served.qemu.may_be_target else None

    def _can_be_handed_over(self, device: Device, refusal: Verdict) -> bool:
        """False if the other node has a whole or a part of the device, or if the storage would let only one write."""
        same = all(held.lease.resource in device.resources for held in refusal.blocking)
        return same and not any(map(self._parts.reserved, device.resources))

    def _takes(self, request: Request, device: Device, caller: qemu.Process, source: Lease) -> bool:
        """Let the request ask under the source's hand-over, unless another process has taken that."""
        if not self._becomes_heir(device, caller, request.entry.tgid, source):
            return False
        request.want, request.for_process = replace(request.want, handover=source.handover), True
        return True

    def _becomes_heir(self, device: Device, caller: qemu.Process, pid: int, source: Lease) -> bool:
        """False if another process has taken it, by whatever path. Only a QEMU that listens may follow a dead one."""
        resource = device.resources[0]
        first, token = self._heirs.get(resource, (pid, 0))
        if first != pid and ((token == source.token and not caller.incoming) or running(first) == caller.comm):
            return False
        if any(
            map(self._parts.leases.uses.seems_used, (device.dev, *self._parts.devices.entries.counted_for(resource)))
        ):
            return False
        self._heirs[resource] = pid, source.token
        return True

    async def _for_guest(self, request: Request, device: Device, verdict: Verdict) -> Verdict:
        """The verdict. If it refuses a QEMU that waits for the state of a guest, it says why there is no hand-over."""
        if not qemu.is_qemu(request.caller.comm) or not all_live(verdict):
            return verdict
        caller = await asyncio.to_thread(qemu.process, request.entry.tgid)
        unproven = caller.unproven is not Channel.NONE
        if (caller.incoming or unproven) and any(map(self._parts.reserved, device.resources)):
            return replace(verdict, reason=f"{verdict.reason}; {RESERVED}", remedy=UNRESERVE)
        if unproven and self._can_be_handed_over(device, verdict):
            return of_restore(verdict, device, self._me.node)
        return verdict
