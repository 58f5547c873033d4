# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for LVM's own opens of a group's disks.

LVM opens the disks for writing before it reads the metadata that it will change (``_vg_read`` in
lib/metadata/metadata.c of LVM2, since 2.03.06). So one lease in that open keeps the changes of all nodes apart.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from enforcer.kernel import abi
from enforcer.model.clock import boot_ns
from enforcer.model.intent import Source, Verdict
from enforcer.model.resource import Device, ResourceId
from enforcer.model.volumes import CHANGE, METADATA, VOLUME, inside, is_change
from enforcer.storage import guests, names, sources
from enforcer.storage.lvm.commands import Command
from enforcer.storage.lvm.metadata import BadMetadata
from enforcer.workflow.leasing.sharing import Want
from enforcer.workflow.requests import callers, volume_words
from enforcer.workflow.requests.agreement import SOON_POLL_S, SOON_S, Agreement, soon_ns
from enforcer.workflow.requests.request import GO_ON, Request
from enforcer.workflow.requests.volume_uses import LEAVING_NS
from enforcer.workflow.volumes.groups import Seen
from enforcer.workflow.volumes.parts import VolumeParts


class VolumeChanges:
    """``programs`` are trusted to write nothing but metadata through such an open."""

    def __init__(self, programs: Sequence[str], parts: VolumeParts, agreement: Agreement) -> None:
        self._programs, self._parts, self._agreement = programs, parts, agreement
        self._last: dict[ResourceId, tuple[int, int, int]] = {}  # thread that was permitted, its start, the token
        self._first_seen_ns: dict[str, dict[int, int]] = {}  # by group and token, of the wishes of other nodes

    async def judge(self, request: Request) -> Verdict | None:
        """Any other open of a disk goes on, and needs the lease of the whole disk."""
        entry, disk = request.entry, request.found.device
        if entry.op is not abi.Op.FILE_OPEN or disk is None or disk.start is None or not disk.resources:
            return GO_ON
        if not any(callers.runs(entry.tid, program) for program in self._programs):
            return GO_ON
        if abi.AskFlag.REFUSED_BEFORE in entry.flags and not self._at_work(request, disk):
            why = "this command was refused before, so what it has read of the group may be out of date"
            return request.refuse(Source.POLICY, why, "run it again")
        if abi.AskFlag.EXCLUSIVE in entry.flags:
            return GO_ON  # a disk joins a group, or leaves LVM
        try:
            seen = await self._parts.groups.on([disk.dev])
        except BadMetadata:
            seen = Seen((), {disk.dev: "?"})  # LVM may repair it beside volumes in use
        except OSError as error:
            return request.refuse(Source.POLICY, f"the label of {disk.name} cannot be read: {error}", "try again")
        name = seen.states[0].name if seen.states else f"the group on {disk.name}"
        if not seen.disks[disk.dev] or self._parts.maps.leased_whole(name, (*disk.resources, *disk.former)):
            return GO_ON
        command = Command.of(await asyncio.to_thread(guests.command_line, entry.tgid))
        named = await asyncio.to_thread(self._named, command, seen, entry.tid)
        resources = {inside(r, METADATA) for each in self._disks(seen) for r in each.resources} | named.keys()
        request.found = replace(request.found, device=replace(disk, resources=tuple(sorted(resources)), extents=()))
        verdict = await self._lease(request, disk, seen.states[0].uuid if seen.states else str(disk.resources[0]))
        return volume_words.of_change(verdict, name, command.name, named)

    async def _lease(self, request: Request, disk: Device, group: str) -> Verdict:
        entry, parts = request.entry, self._parts
        request.want, request.for_process = Want(counted=1), True
        try:
            if not self._at_work(request, disk):
                await self._queue(request, group)
            verdict = await self._agreement.possible(request)
            verdict = verdict or await self._agreement.reach(request, partial(self._goes_soon, request, group))
        finally:
            parts.upkeep.start(parts.wishes.end(request.number))
            parts.upkeep.start(parts.upkeep.keep_permit(request.permit_number, entry.tgid))
        for resource in request.found.device.resources if verdict.token and request.found.device else ():
            if resource.path[-1] == METADATA and (held := parts.leases.of(resource)):
                self._last[resource] = entry.tid, entry.start_ns, held.lease.token
        return verdict

    def _at_work(self, request: Request, disk: Device) -> bool:
        """True if this caller was given the lease, and no other node can have had it since."""
        resource = inside(disk.resources[0], METADATA)
        held = self._parts.leases.of(resource)
        if held is None or not held.life.live:
            return False
        return self._last.get(resource) == (request.entry.tid, request.entry.start_ns, held.lease.token)

    async def _queue(self, request: Request, group: str) -> None:
        """Let the nodes go first that have waited longer. Otherwise one busy node would keep the lease."""
        wishes = self._parts.wishes
        while boot_ns() < soon_ns(request):
            ahead, before = await wishes.before(request.number, group), self._first_seen_ns.get(group, {})
            since = self._first_seen_ns[group] = {token: before.get(token, boot_ns()) for token in ahead}
            if all(boot_ns() - at_ns > SOON_S * 1e9 for at_ns in since.values()):
                return  # nobody waits that long: the daemon that made such a wish is dead
            await wishes.make(request.number, group)
            await asyncio.sleep(SOON_POLL_S)

    async def _goes_soon(self, request: Request, group: str, refusal: Verdict) -> bool:
        if not volume_words.all_live(refusal):
            return False
        if not any(is_change(held.lease.resource) for held in refusal.blocking):
            return boot_ns() - request.entry.asked_ns < LEAVING_NS
        await self._parts.wishes.make(request.number, group)
        await self._queue(request, group)
        return True

    def _disks(self, seen: Seen) -> list[Device]:
        return [known.device for known in map(self._parts.devices.known.get, seen.disks) if known is not None]

    def _named(self, command: Command, seen: Seen, tid: int) -> dict[ResourceId, str]:
        """What keeps other nodes from the volumes that the command removes or rebuilds -> the name of the volume."""
        if not seen.states:
            return {}
        group = seen.states[0]
        paths = (sources.resolve(tid, os.fsencode(path)) for path in command.emptied())
        emptied = {seen.disks[dev] for dev in paths if dev is not None and dev in seen.disks}
        disks = {seen.disks[each.dev]: each.resources for each in self._disks(seen)}
        on_emptied = [volume for volume in group.volumes.values() if volume.disks() & emptied] if emptied else []
        return {
            inside(resource, VOLUME + names.sanitise(part.uuid), CHANGE): volume.name
            for volume in (*on_emptied, *command.volumes(group))
            for part in group.parts(volume)
            for uuid in part.disks()
            for resource in disks.get(uuid, ())
        }
