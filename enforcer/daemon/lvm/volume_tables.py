# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages for the table of a logical volume.

A linear or striped map writes nothing by itself. So it is a carrier: to activate a volume takes no lease. If the volume
is in use here, its lease must cover the new sectors before the kernel gets the table.
"""

from __future__ import annotations

import asyncio
from functools import partial

from enforcer.daemon.devices.guard.volume_loads import VolumeLoad
from enforcer.daemon.devices.known import widened
from enforcer.daemon.lvm.hidden_parts import HiddenParts
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.volume_uses import is_blocker_leaving, old_map_refusal
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement_stage import AgreementStage
from enforcer.model.disks.resource import DevNum
from enforcer.model.disks.volumes import is_volume
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.storage import dmtable
from enforcer.storage.identity import names
from enforcer.storage.pools.lvm_raid import volume_pool
from enforcer.util.replace import replace


class VolumeTableStage:
    """Judges tables with LVM's uuid that lie directly on a disk.

    A table that lies only on other maps is a use of these.
    """

    def __init__(self, parts: VolumeParts, agreement: AgreementStage, hidden: HiddenParts) -> None:
        self._parts, self._agreement = parts, agreement
        self._hidden = hidden

    async def recognise(self, request: Request) -> Verdict | None:
        """Mark the request as the table of a volume, before the policy is applied.

        Whatever the policy says, the kernel must not count the map as a use of the whole disk.
        """
        found, maps = request.resolved, self._parts.maps
        if found.table is None or found.device is None or found.problem:
            return GO_ON
        below = (found.device, *found.others)
        if all(device.start is None for device in below):
            return GO_ON
        try:
            table = found.named_table or await asyncio.to_thread(dmtable.with_map_identity, maps.disks, found.table)
        except OSError:
            return GO_ON  # no such map: the kernel refuses the load itself
        if maps.has_own_lease(table.name, table.uuid, [r for d in below for r in (*d.resources, *d.former)]):
            request.volume = VolumeLoad.from_table(table, below, dict(found.paths))
        return GO_ON

    async def judge(self, request: Request) -> Verdict | None:
        """Refuse a table that is not what the group says. Take leases only if something can write through it."""
        load, parts = request.volume, self._parts
        if load is None:
            await self._add_disks_of_other_parts(request)
            return GO_ON
        dev = load.expected.dev
        if not self._has_own_lease(dev) and await self._agreement.manager.manages_whole_group(request, load.expected):
            request.volume = None  # a cluster manager moves a group as a whole
            return GO_ON
        request.resolved, request.for_process = replace(request.resolved, device=load.expected), True
        named, first = request.resolved.named_table, load.passive and not parts.maps.disks.exists(dev)
        # An earlier read of the group will do only if the first use must ask: that use reads the group again.
        asks = (
            first and named is not None and parts.devices.classifier.can_defer_entry(load.expected_with_aliases(named))
        )
        command = (request.entry.tid, request.entry.start_ns) if asks else None
        if denied := await parts.old_maps.check_table(load.table, command):
            return old_map_refusal(request, denied)
        unused = request.permit(Source.POLICY, "a volume needs no lease until it is used")
        table = load.table
        if first and await self._hidden.must_ask(table.map_name, table.uuid, table.disks, load.expected):
            load = replace(load, passive=False)
        elif first and not parts.maps.disks.exists(dev):
            if asks:
                parts.devices.new_maps.add(dev, request.entry.tgid)
            return unused  # its first table: whoever opens it is judged
        if load.passive and parts.devices.classifier.stays_unguarded(load.expected):
            return request.permit(Source.POLICY, "the volume is not guarded")
        try:
            if load.passive and not self._is_in_use(dev):
                # The guard's entry first, then the count once more: an open at this moment meets one of the two.
                parts.devices.classifier.expect_map(request.permit_number, load.expected)
                if not self._is_in_use(dev):
                    return unused
            return await self._lease(request, load)
        finally:
            parts.upkeep.start(parts.upkeep.await_table(request.permit_number, request.entry.tgid, load.expected))

    async def _add_disks_of_other_parts(self, request: Request) -> None:
        """In a group that is leased whole, let a part ask for the disks that another node has of its volume."""
        found, disks = request.resolved, self._parts.maps.disks
        if found.table is None or found.device is None or found.problem:
            return
        below = [device.dev for device in (found.device, *found.others) if device.start is not None]
        try:
            table = found.named_table or await asyncio.to_thread(dmtable.with_map_identity, disks, found.table)
        except OSError:
            return
        uuid = names.lvm_uuid(table.uuid)
        if not below or uuid is None or table.dev is None or disks.exists(table.dev):
            return
        if elsewhere := await self._hidden.disks_elsewhere(table.name, uuid, below):
            request.resolved = replace(found, device=widened(found.device, elsewhere))
            request.lease_reason = f"another part of this volume lies on {', '.join(each.name for each in elsewhere)}"

    def _has_own_lease(self, dev: DevNum) -> bool:
        """Return True if the volume has a lease of its own, which must follow the table.

        A volume that was in use before the gate has one, also under a cluster manager.
        """
        known = self._parts.devices.known.get(dev)
        return known is not None and any(is_volume(r) and self._parts.leases.get(r) for r in known.device.resources)

    def _is_in_use(self, dev: DevNum) -> bool:
        return self._parts.leases.uses.is_busy(dev) or self._parts.devices.uses.has_uncounted_use([dev])

    async def _lease(self, request: Request, load: VolumeLoad) -> Verdict:
        parts = self._parts
        known = parts.devices.known.get(load.expected.dev)
        request.terms = parts.leases.current_terms(known.device if known else load.expected)
        # dmeventd makes a mirror linear when it has lost a leg. A node that sees only that leg still reads of a mirror.
        named = request.resolved.named_table
        if (pool := named and volume_pool(named.name, named.uuid)) and parts.leases.get(pool.resource):
            request.pools = frozenset({pool})
        verdict = await self._agreement.check_leasable(request)
        verdict = verdict or await self._agreement.decide(request, partial(is_blocker_leaving, request))
        if verdict.effect is not Effect.PERMIT:
            return verdict
        if denied := await parts.old_maps.check_table(load.table):  # another node may have changed it meanwhile
            return old_map_refusal(request, denied)
        parts.devices.classifier.expect_map(request.permit_number, load.expected)
        return verdict
