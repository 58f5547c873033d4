# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for LVM's own opens of a group's disks.

LVM opens the disks for writing before it reads the metadata that it will change (``_vg_read`` in
lib/metadata/metadata.c of LVM2, since 2.03.06). So one lease in that open keeps the changes of all nodes apart.

Some commands are content if they can write to one disk. So the first open takes all that the command needs.

Pacemaker's start of a group runs such a command just before it activates the group, which leases the whole disks. That
command takes them at once. Otherwise the start would get two grants, and join and leave a reservation in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.leases.grant.table_terms import TableLeaseTerms
from enforcer.daemon.lvm.change_messages import CommandRefusals, with_lvm_message
from enforcer.daemon.lvm.needs import LvmCommandNeed
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.volume_uses import LEAVING_NS
from enforcer.daemon.requests import callers, volume_messages
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement_stage import SOON_POLL_S, SOON_S, AgreementStage, last_try_ns
from enforcer.daemon.requests.stages.manager_stage import starting_agent_pid
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.disks.volumes import METADATA, child_resource, is_change, is_volume, parent_resource
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.request_clock import step
from enforcer.storage.guests import qemu
from enforcer.storage.lvm.commands import LvmCommand
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, needs_rebuild

_REPAIRS = ("pvck", "vgcfgrestore")  # they must work beside volumes in use when the metadata is gone


class VolumeChangeStage:
    """Judges LVM's own opens of disks. ``programs`` are trusted to write only metadata through them."""

    def __init__(self, programs: Sequence[str], parts: VolumeParts, agreement: AgreementStage) -> None:
        self._programs, self._parts, self._agreement = programs, parts, agreement
        # Thread that was permitted, its start, the token.
        self._last_permitted: dict[ResourceId, tuple[int, int, int]] = {}
        self._first_seen_ns: dict[str, dict[int, int]] = {}  # by group and token, of the wishes of other nodes
        self._refusals = CommandRefusals()

    async def judge(self, request: Request) -> Verdict | None:
        """Judge an open by LVM. Any other open goes on, and needs the lease of the whole disk."""
        entry, disk = request.entry, request.resolved.device
        if entry.op is not abi.Op.FILE_OPEN or disk is None or disk.start is None or not disk.resources:
            return GO_ON
        if not any(callers.runs_program(entry.tid, program) for program in self._programs):
            return GO_ON
        if abi.AskFlag.REFUSED_BEFORE in entry.flags and not self._still_has_lease(request, disk):
            return self._refusals.repeat(request)
        command = LvmCommand.parse(await asyncio.to_thread(qemu.command_line, entry.tgid))
        try:
            verdict = await self._judge_command(request, disk, command)
        except OSError as error:
            verdict = request.refuse(Source.POLICY, f"the label of {disk.name} cannot be read: {error}", "try again")
        except EnforcerError as error:
            verdict = replace(request.refuse(Source.STORE, str(error), error.hint), needs_rebuild=needs_rebuild(error))
        if verdict is not None and verdict.effect is Effect.REFUSE:
            self._refusals.record(request, verdict)
        return verdict

    async def _judge_command(self, request: Request, disk: Device, command: LvmCommand) -> Verdict | None:
        """Acquire the leases that an LVM command needs, or go on to that of the whole disk.

        Raises OSError if the disk cannot be read, EnforcerError if the store cannot.
        """
        takes_disk = abi.AskFlag.EXCLUSIVE in request.entry.flags  # the disk joins a group, or leaves LVM
        if takes_disk:
            command = LvmCommand("pvremove" if command.name == "pvremove" else "pvcreate", ())
        needs = self._parts.needs
        need = await needs.for_command(command, disk, request.entry.tid)
        if not need.labelled or (takes_disk and not need.member):
            return GO_ON
        if self._parts.maps.is_leased_whole(need.group, (*disk.resources, *disk.former)):
            if need.volumes:
                _set_resources(request, disk, await needs.whole_disks(need))
            return GO_ON
        if not need.known and not command.is_harmless() and command.name not in _REPAIRS:
            return GO_ON  # no disk lists its volumes; the lease of the whole disk covers those that lie on this one
        is_plain = not takes_disk and self._may_take_whole(need)
        if is_plain and (agent := await starting_agent_pid(self._agreement.manager, request)):
            return await self._lease_for_start(request, disk, need, agent)
        verdict = await self._lease(request, disk, command, need)
        if takes_disk and verdict.effect is Effect.PERMIT:
            request.resolved, request.for_process = replace(request.resolved, device=disk), False
            return GO_ON
        return verdict

    def _may_take_whole(self, need: LvmCommandNeed) -> bool:
        """Return True if the whole disks cover all that the command needs, and no uncompared map."""
        devices = self._parts.devices
        if (
            devices.other_nodes.alone
            or not need.complete
            or any(parent_resource(parent_resource(each)) not in need.disks for each in need.volumes)
        ):
            return False
        return not any(
            is_volume(x) for disk in need.disks for each in devices.catalogue.on_lun(disk.lun) for x in each.resources
        )

    async def _lease_for_start(self, request: Request, disk: Device, need: LvmCommandNeed, agent: int) -> Verdict:
        """Take the whole disks. They stay with the agent, whose next command loads the tables."""
        _set_resources(request, disk, need.disks)
        request.terms, request.for_process = TableLeaseTerms(counted=1), True
        try:
            verdict = await self._agreement.check_leasable(request)
            return verdict or await self._agreement.decide(request, partial(self._clears_soon, request, need.key))
        finally:  # a refusal has ended its permit already
            self._parts.upkeep.start(self._parts.wishes.withdraw(request.number))
            self._parts.upkeep.start(self._parts.upkeep.keep_permit(request.permit_number, agent))

    async def _lease(self, request: Request, disk: Device, command: LvmCommand, need: LvmCommandNeed) -> Verdict:
        """Take the leases. They stay with the process if it is permitted."""
        entry, parts, permitted = request.entry, self._parts, False
        request.terms, request.for_process = LeaseTerms(counted=1), True
        try:
            if not self._still_has_lease(request, disk):
                await self._wait_in_queue(request, need.key)
            verdict = await self._lease_until_stable(request, disk, command, need)
            permitted = verdict.effect is not Effect.REFUSE
        finally:
            parts.upkeep.start(parts.wishes.withdraw(request.number))
            if permitted:
                parts.upkeep.start(parts.upkeep.keep_permit(request.permit_number, entry.tgid))
            else:
                parts.leases.acquirer.end_permit(request.permit_number)
        for resource in request.resolved.device.resources if verdict.token and request.resolved.device else ():
            if resource.path[-1] == METADATA and (held := parts.leases.get(resource)):
                self._last_permitted[resource] = entry.tid, entry.start_ns, held.lease.token
        return verdict

    async def _lease_until_stable(
        self, request: Request, disk: Device, command: LvmCommand, need: LvmCommandNeed
    ) -> Verdict:
        """Ask until the names mean the same after the answer as before it.

        Another node may create, rename or move volumes until the lease of the metadata is here. LVM reads them later.
        """
        while True:
            _set_resources(request, disk, need.resources)
            verdict = await self._agreement.check_leasable(request)
            verdict = verdict or await self._agreement.decide(request, partial(self._clears_soon, request, need.key))
            if command.is_harmless() or not (verdict.token or verdict.blocking):
                return with_lvm_message(verdict, command, need)
            now = await self._parts.needs.for_command(command, disk, request.entry.tid)
            if need.known and not now.known and command.name not in _REPAIRS:
                return request.refuse(Source.POLICY, f"{need.group} is gone, or cannot be read any more", "try again")
            if now.resources == need.resources:
                return with_lvm_message(verdict, command, now)
            need = now

    def _still_has_lease(self, request: Request, disk: Device) -> bool:
        """Return True if this caller was given the lease, and no other node can have had it since."""
        resource = child_resource(disk.resources[0], METADATA)
        held = self._parts.leases.get(resource)
        if held is None or not held.state.live:
            return False
        return self._last_permitted.get(resource) == (request.entry.tid, request.entry.start_ns, held.lease.token)

    async def _wait_in_queue(self, request: Request, group: str) -> None:
        """Let the nodes go first that have waited longer. Otherwise one busy node would keep the lease."""
        wishes = self._parts.wishes
        while boot_ns() < last_try_ns(request):
            ahead, before = await wishes.older_tokens(request.number, group), self._first_seen_ns.get(group, {})
            since = self._first_seen_ns[group] = {token: before.get(token, boot_ns()) for token in ahead}
            if all(boot_ns() - at_ns > SOON_S * 1e9 for at_ns in since.values()):
                return  # the daemon that made such a wish may be dead
            await wishes.publish(request.number, group)
            step(("other nodes that want to change the volume group", None))
            await asyncio.sleep(SOON_POLL_S)

    async def _clears_soon(self, request: Request, group: str, refusal: Verdict) -> bool:
        if not volume_messages.all_blockers_live(refusal):
            return False
        if not any(is_change(held.lease.resource) for held in refusal.blocking):
            return boot_ns() - request.entry.asked_ns < LEAVING_NS
        await self._parts.wishes.publish(request.number, group)
        await self._wait_in_queue(request, group)
        return True


def _set_resources(request: Request, disk: Device, resources: Collection[ResourceId]) -> None:
    """Make the request one for these resources."""
    request.resolved = replace(request.resolved, device=replace(disk, resources=tuple(sorted(resources)), extents=()))
