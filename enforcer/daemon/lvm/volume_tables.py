# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages for the table of a logical volume.

A linear or striped map writes nothing by itself. So it is a carrier: to activate a volume takes no lease. If the volume
is in use here, its lease must cover the new sectors before the kernel gets the table.
"""

from __future__ import annotations

import asyncio
from functools import partial

from enforcer.daemon.devices.guard.volume_loads import Load
from enforcer.daemon.devices.known import widened
from enforcer.daemon.lvm.hidden_parts import HiddenParts
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.lvm.volume_uses import is_leaving, vetoed
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.requests.stages.agreement import Agreement
from enforcer.model.disks.resource import DevNum
from enforcer.model.disks.volumes import is_volume
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.storage import dmtable
from enforcer.storage.identity import names
from enforcer.storage.pools.lvm_raid import volume_pool
from enforcer.util.replace import replace


class VolumeTables:
    """For tables with LVM's uuid that lie right on a disk. One that lies only on other maps is a use of these."""

    def __init__(self, parts: VolumeParts, agreement: Agreement, hidden: HiddenParts) -> None:
        self._parts, self._agreement = parts, agreement
        self._hidden = hidden

    async def recognise(self, request: Request) -> Verdict | None:
        """Before the policy: whatever that says, the kernel must not count the map as a use of the whole disk."""
        found, maps = request.found, self._parts.maps
        if found.table is None or found.device is None or found.problem:
            return GO_ON
        below = (found.device, *found.others)
        if all(device.start is None for device in below):
            return GO_ON
        try:
            table = found.named or await asyncio.to_thread(dmtable.named, maps.disks, found.table)
        except OSError:
            return GO_ON  # no such map: the kernel refuses the load itself
        if maps.leased_alone(table.name, table.uuid, [r for d in below for r in (*d.resources, *d.former)]):
            request.volume = Load.of(table, below, dict(found.paths))
        return GO_ON

    async def judge(self, request: Request) -> Verdict | None:
        """Refuse a table that is not what the group says. Take leases only if something can write through it."""
        load, parts = request.volume, self._parts
        if load is None:
            await self._add_disks_of_other_parts(request)
            return GO_ON
        dev = load.coming.dev
        if not self._has_own_lease(dev) and await self._agreement.consent.has_a_say(request, load.coming):
            request.volume = None  # a cluster manager moves a group as a whole
            return GO_ON
        request.found, request.for_process = replace(request.found, device=load.coming), True
        named, first = request.found.named, load.passive and not parts.maps.disks.exists(dev)
        # An earlier read of the group will do only if the first use must ask: that use reads the group again.
        asks = first and named is not None and parts.devices.classifier.can_wait(load.as_rules_see_it(named))
        command = (request.entry.tid, request.entry.start_ns) if asks else None
        if denied := await parts.old_maps.against_table(load.table, command):
            return vetoed(request, denied)
        unused = request.permit(Source.POLICY, "a volume needs no lease until it is used")
        table = load.table
        if first and await self._hidden.must_ask(table.map_name, table.uuid, table.disks, load.coming):
            load = replace(load, passive=False)
        elif first and not parts.maps.disks.exists(dev):
            if asks:
                parts.devices.new_maps.add(dev, request.entry.tgid)
            return unused  # its first table: whoever opens it is judged
        if load.passive and parts.devices.classifier.stays_unguarded(load.coming):
            return request.permit(Source.POLICY, "the volume is not guarded")
        try:
            if load.passive and not self._in_use(dev):
                # The guard's entry first, then the count once more: an open at this moment meets one of the two.
                parts.devices.classifier.expect(request.permit_number, load.coming)
                if not self._in_use(dev):
                    return unused
            return await self._lease(request, load)
        finally:
            parts.upkeep.start(parts.upkeep.await_table(request.permit_number, request.entry.tgid, load.coming))

    async def _add_disks_of_other_parts(self, request: Request) -> None:
        """In a group that is leased whole, let a part ask for the disks that another node has of its volume."""
        found, disks = request.found, self._parts.maps.disks
        if found.table is None or found.device is None or found.problem:
            return
        below = [device.dev for device in (found.device, *found.others) if device.start is not None]
        try:
            table = found.named or await asyncio.to_thread(dmtable.named, disks, found.table)
        except OSError:
            return
        uuid = names.lvm_uuid(table.uuid)
        if not below or uuid is None or table.dev is None or disks.exists(table.dev):
            return
        if elsewhere := await self._hidden.disks_elsewhere(table.name, uuid, below):
            request.found = replace(found, device=widened(found.device, elsewhere))
            request.because = f"another part of this volume lies on {', '.join(each.name for each in elsewhere)}"

    def _has_own_lease(self, dev: DevNum) -> bool:
        """A volume that was in use before the gate has one, also under a cluster manager. It must follow the table."""
        known = self._parts.devices.known.get(dev)
        return known is not None and any(is_volume(r) and self._parts.leases.of(r) for r in known.device.resources)

    def _in_use(self, dev: DevNum) -> bool:
        return self._parts.leases.uses.busy(dev) or self._parts.devices.uses.used_uncounted([dev])

    async def _lease(self, request: Request, load: Load) -> Verdict:
        parts = self._parts
        known = parts.devices.known.get(load.coming.dev)
        request.want = parts.leases.as_held(known.device if known else load.coming)
        # dmeventd makes a mirror linear when it has lost a leg. A node that sees only that leg still reads of a mirror.
        named = request.found.named
        if (pool := named and volume_pool(named.name, named.uuid)) and parts.leases.of(pool.resource):
            request.pools = frozenset({pool})
        verdict = await self._agreement.possible(request)
        verdict = verdict or await self._agreement.reach(request, partial(is_leaving, request))
        if verdict.effect is not Effect.PERMIT:
            return verdict
        if denied := await parts.old_maps.against_table(load.table):  # another node may have changed it meanwhile
            return vetoed(request, denied)
        parts.devices.classifier.expect(request.permit_number, load.coming)
        return verdict
