# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for the use of a logical volume, and for the target of a live migration on any disk."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from functools import partial

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.leases.grant.sharing import PostGrantCheck
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.guest_wishes import OwnGuestWishes
from enforcer.daemon.lvm.handovers import RESERVED, UNRESERVE
from enforcer.daemon.lvm.helper_volumes import HelperVolumes
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement_stage import AgreementStage
from enforcer.daemon.requests.volume_messages import all_blockers_live, reword_restore_refusal
from enforcer.daemon.usage.counts import process_name
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, ResourceId, UseKind
from enforcer.model.disks.volumes import has_volume_extents, is_change, is_volume
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import Denied, Holder, Lease
from enforcer.storage.guests import helpers, qemu
from enforcer.storage.guests.helpers import ServedGuest
from enforcer.storage.guests.incoming import IncomingChannel
from enforcer.storage.lvm.commands import is_command
from enforcer.util.clock import boot_ns
from enforcer.util.replace import replace

# A lease outlives its use for a moment. Nothing shows whether that use has ended, so a rule must ask for a longer wait.
LEAVING_NS = 3_000_000_000
# libvirt opens each disk for writing on both sides of a migration, only to lock it while it changes the file's owner.
# It goes on after EROFS, and after no other refusal (virSecurityManagerMetadataLock, security_manager.c of 9.0).
LIBVIRT = ("/libvirtd", "/virtqemud")


def old_map_refusal(request: Request, denied: Denied) -> Verdict:
    """Return the refusal for a map that does not match its group."""
    return replace(request.refuse(Source.VETO, denied.reason, denied.remedy), veto=denied.veto)


async def is_blocker_leaving(request: Request, refusal: Verdict) -> bool:
    """Return True if the blocker is about to go: an LVM command, or the lease of a removed volume."""
    if not all_blockers_live(refusal):
        return False
    if all(is_change(held.lease.resource) for held in refusal.blocking):
        return True
    wanted = request.resolved.device.resources if request.resolved.device else ()
    passing = (
        not any(map(lease.resource.overlaps, wanted))
        or (is_command(lease.facts.get("comm", "")) and lease.facts.get("kind") == UseKind.WRITE_OPEN)
        for lease in (held.lease for held in refusal.blocking)
    )
    # A lease names the command that took it even while a mount keeps it.
    return all(passing) and boot_ns() - request.entry.asked_ns < LEAVING_NS


class _OldMapError(Exception):
    """Ends the wait for a lease that only blocks an old map."""

    def __init__(self, denied: Denied) -> None:
        super().__init__(denied.reason)
        self.denied = denied


def _is_blocked_by_other_volume(device: Device, refusal: Verdict) -> bool:
    """Return True if another volume blocks. Then this map may be at fault, and not the other node's."""
    return any(not any(map(held.lease.resource.overlaps, device.resources)) for held in refusal.blocking)


def _with_old_map_check(
    clears_soon: Callable[[Verdict], Awaitable[bool]], device: Device, check: PostGrantCheck
) -> Callable[[Verdict], Awaitable[bool]]:
    """Compare the map once before its caller waits for another volume, so that time is left for a reload."""
    compared = False

    async def waits(refusal: Verdict) -> bool:
        nonlocal compared
        if not compared and _is_blocked_by_other_volume(device, refusal):
            compared = True
            if denied := await check(GrantReads({})):
                raise _OldMapError(denied)
        return await clears_soon(refusal)

    return waits


class VolumeUseStage:
    """Takes the lease of a volume, and compares its map with its group before anybody can write."""

    def __init__(self, me: Holder, parts: VolumeParts, agreement: AgreementStage, client: LeaseClient) -> None:
        """Set up the stage. ``client`` leases the volumes of a guest's helpers before the guest arrives."""
        self._me, self._parts, self._agreement = me, parts, agreement
        self._wishes = OwnGuestWishes(parts.wishes)
        self._heirs: dict[ResourceId, tuple[int, int]] = {}  # who has taken an offer last, and that offer's token
        self._helpers = HelperVolumes(client, parts, self._wishes, self._becomes_heir)

    async def judge(self, request: Request) -> Verdict | None:
        """Judge the use of a volume, or any open for writing, whose caller may be an heir.

        Other requests go on to the next stage.
        """
        device, parts = request.resolved.device, self._parts
        opens = request.entry.op is abi.Op.FILE_OPEN and request.kind is UseKind.WRITE_OPEN
        if device is None or not (opens or has_volume_extents(device)):
            return GO_ON
        check = partial(request.check_maps or parts.old_maps.check_use, (device, *request.resolved.others))
        request.terms = replace(request.terms, check=check)
        request.for_process = request.kind is UseKind.DM_LOAD
        try:
            handover = parts.leases.current_terms(device).handover if opens else None
            is_admitted = handover is not None and self._is_admitted(request, device)
            if is_admitted:
                request.terms, request.for_process = replace(request.terms, handover=handover), True
            clears_soon = (
                partial(self._is_migration_target, request, {}) if opens else partial(is_blocker_leaving, request)
            )
            verdict = await self._agreement.decide(request, _with_old_map_check(clears_soon, device, check))
            if verdict.effect is Effect.PERMIT and request.terms.handover and not is_admitted:
                verdict = await self._helpers.lease(request) or verdict
        except _OldMapError as old_map:
            verdict = old_map_refusal(request, old_map.denied)
        finally:
            parts.upkeep.start(parts.wishes.withdraw(request.number))
            if request.for_process:
                parts.upkeep.start(parts.upkeep.keep_permit(request.permit_number, request.entry.tgid))
        if request.terms.handover is not None:
            parts.double_writes.start_counting(device.resources)
        if opens and (verdict.blocking or verdict.source is Source.VETO) and request.caller.exe.endswith(LIBVIRT):
            return replace(verdict, errno=errno.EROFS)
        old = await check(GrantReads({})) if _is_blocked_by_other_volume(device, verdict) else None
        return old_map_refusal(request, old) if old else await self._explain_no_handover(request, device, verdict)

    def _is_admitted(self, request: Request, device: Device) -> bool:
        """Return True if the caller has the device open for writing, or is the helper it was leased for."""
        pid = request.entry.tgid
        if self._helpers.is_leased_for(device, pid):
            return True
        return pid in self._parts.leases.uses.writers().get(device.dev, ())

    async def _is_migration_target(
        self, request: Request, served: dict[int, ServedGuest | None], refusal: Verdict
    ) -> bool:
        """Return True for the target of a migration, or its helper.

        It takes a hand-over that is offered, or wishes for one.

        ``served`` remembers the caller's guest between the tries of one request.
        """
        device, pid = request.resolved.device, request.entry.tgid
        if device is None or not all_blockers_live(refusal):
            return False
        lease = refusal.blocking[0].lease
        if pid not in served:
            served[pid] = await self._arriving_guest_of(pid)
        guest = served[pid]
        if not (has_volume_extents(device) or qemu.is_qemu(request.caller.comm) or lease.handover or guest):
            return False
        below = {whole for resource in device.resources for whole in resource.with_ancestors()[:-1] if is_volume(whole)}
        if any(held.lease.resource in below for held in refusal.blocking):
            return await is_blocker_leaving(request, refusal)  # a pool or RAID keeps its lease as long as it is active
        caller = await asyncio.to_thread(qemu.read_process, pid)
        if qemu.is_qemu(caller.comm):
            if not caller.incoming and caller.other_channel is IncomingChannel.NONE:
                return await is_blocker_leaving(request, refusal)
            if await asyncio.to_thread(qemu.has_open, pid, device.dev):
                return True  # it has only read so far: such a QEMU writes after the other one has closed the disk
        guest = guest or ServedGuest(pid, caller)
        request.terms = replace(request.terms, handover=None)
        if self._can_be_handed_over(device, refusal):
            offer = lease.handover
            named = ((caller, pid), (guest.qemu, guest.pid))
            if offer and offer.goes_to(self._me) and any(self._wishes.is_for(offer, *each) for each in named):
                return self._take_handover(request, device, caller, lease)
            await self._wishes.publish(request.number, lease.resource, guest.qemu, guest.pid)
        return guest.qemu.may_be_target or await is_blocker_leaving(request, refusal)

    async def _arriving_guest_of(self, pid: int) -> ServedGuest | None:
        """Find the guest whose helper this is, if that guest may migrate to this node."""
        try:
            served = await self._parts.maps.disks.ask(helpers.HELPER_SCAN_WAIT, pid, partial(helpers.guest_of, pid))
        except TimeoutError:
            return None
        return served if served and served.qemu.guest and served.qemu.may_be_target else None

    def _can_be_handed_over(self, device: Device, refusal: Verdict) -> bool:
        """Return True if the blocking leases can be handed over.

        They cannot if the other node has a whole or a part of the device, or if the storage would let only one node
        write.
        """
        same = all(held.lease.resource in device.resources for held in refusal.blocking)
        return same and not any(map(self._parts.is_reserved, device.resources))

    def _take_handover(self, request: Request, device: Device, caller: qemu.GuestProcess, source: Lease) -> bool:
        """Let the request ask under the source's hand-over, unless another process has taken that."""
        if not self._becomes_heir(device, caller, request.entry.tgid, source):
            return False
        request.terms, request.for_process = replace(request.terms, handover=source.handover), True
        return True

    def _becomes_heir(self, device: Device, caller: qemu.GuestProcess, pid: int, source: Lease) -> bool:
        """Make the process the heir. Return False if another one has taken the offer, by whatever path.

        Only a QEMU that listens may follow a dead one.
        """
        resource = device.resources[0]
        first, token = self._heirs.get(resource, (pid, 0))
        if first != pid and ((token == source.token and not caller.incoming) or process_name(first) == caller.comm):
            return False
        if any(
            map(
                self._parts.leases.uses.seems_used, (device.dev, *self._parts.devices.entries.devices_keeping(resource))
            )
        ):
            return False
        self._heirs[resource] = pid, source.token
        return True

    async def _explain_no_handover(self, request: Request, device: Device, verdict: Verdict) -> Verdict:
        """Return the verdict. If it refuses an incoming QEMU, add why there is no hand-over."""
        if not qemu.is_qemu(request.caller.comm) or not all_blockers_live(verdict):
            return verdict
        caller = await asyncio.to_thread(qemu.read_process, request.entry.tgid)
        unproven = caller.other_channel is not IncomingChannel.NONE
        if (caller.incoming or unproven) and any(map(self._parts.is_reserved, device.resources)):
            return replace(verdict, reason=f"{verdict.reason}; {RESERVED}", remedy=UNRESERVE)
        if unproven and self._can_be_handed_over(device, verdict):
            return reword_restore_refusal(verdict, device, self._me.node)
        return verdict
