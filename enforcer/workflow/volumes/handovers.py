# SPDX-License-Identifier: GPL-2.0-or-later
"""The side of a hand-over that the guest leaves, and the end of it on both sides.

The source names the heir in its own lease. Only then can the heir have a lease beside it. Each of the two ends with
the last use on its own node, and the one that is left becomes an ordinary lease. The store refuses that as long as the
other one is there, so a node that dies in a hand-over frees nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from functools import partial

from enforcer.cluster.claims import may_take_over
from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import Claim, Handover, HeldLease, Holder, Lease
from enforcer.model.resource import DevNum, Mode, ResourceId
from enforcer.model.volumes import is_volume
from enforcer.storage import guests
from enforcer.storage.disk_access import PROCESSES, DiskAccess
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.holdings import Held
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.volumes.wishes import FOR, GUEST, Wishes

log = logging.getLogger(__name__)
OFFER_S = 30.0  # for the heir to take its lease
KERNEL = 0  # as a writer


class Handovers:
    """Hears each look at all leases of the store."""

    def __init__(self, me: Holder, devices: Devices, leases: Leases, wishes: Wishes, disks: DiskAccess) -> None:
        self._me, self._devices, self._leases, self._wishes, self._disks = me, devices, leases, wishes, disks
        self._until_ns: dict[ResourceId, int] = {}  # of offers; boot clock

    async def hear(self, stored: Sequence[HeldLease]) -> None:
        """End what is over, and answer wishes. Raises nothing for the store's sake."""
        await self._wishes.tidy(stored)
        await self._end(stored)
        for wish in self._wishes.of_others(stored):
            resource, guest = ResourceId.parse(wish.facts.get(FOR, "")), wish.facts.get(GUEST, "")
            if guest.startswith(guests.QEMU) and is_volume(resource) and self._leases.of(resource):
                try:
                    await self._grant(resource, Handover(wish.holder.node, wish.holder.boot_id, guest))
                except (EnforcerError, TimeoutError) as error:
                    log.warning("%s is not handed over to %s: %s", resource, wish.holder.node, error)

    async def only_writer(self, resources: Collection[ResourceId]) -> guests.Process:
        """Raises EnforcerError unless one process, and nothing else, uses these; TimeoutError."""
        pids = self._of(resources, await self._writers())
        if not pids or not all(map(self._leases.of, resources)):
            raise EnforcerError("it has no lease of its own here", hint="run this where it is in use; enforcer who")
        if len(pids) > 1 or KERNEL in pids:
            why = "it is mounted or mapped here" if KERNEL in pids else f"{len(pids)} processes write to it"
            raise EnforcerError(f"{why}, and only the disk of one guest is handed over", hint="enforcer uses DEVICE")
        return await asyncio.to_thread(guests.process, pids.pop())

    async def offer(self, resources: Collection[ResourceId], handover: Handover, for_s: float = OFFER_S) -> None:
        """Name the heir. Raises EnforcerError."""
        before = self._of(resources, self._leases.uses.writers())

        def terms(held: Held) -> Claim | None:
            """Nothing else runs between this and the guard's new entry, which makes every further writer ask."""
            alone = held.lease.mode is Mode.EX and not any(number > 0 for number in held.permits)
            same = len(before) <= 1 and self._of([held.lease.resource], self._leases.uses.writers()) <= before
            return _with(handover, held) if alone and same and held.lease.handover in (None, handover) else None

        self._until_ns.update(dict.fromkeys(resources, boot_ns() + int(for_s * 1e9)))
        if denied := await self._leases.restate(resources, terms):
            raise EnforcerError(denied.reason, hint=denied.remedy)

    async def _grant(self, resource: ResourceId, handover: Handover) -> None:
        """All volumes of the guest at once, so that its new QEMU waits only at the first."""
        if (await self.only_writer([resource])).guest != handover.guest:
            raise EnforcerError("another guest uses it")
        writers = await self._writers()
        qemu = self._of([resource], writers)
        volumes = [lease for lease, _ in self._leases.held() if is_volume(lease.resource) and self._unoffered(lease)]
        if resources := [lease.resource for lease in volumes if self._of([lease.resource], writers) == qemu]:
            await self.offer(resources, handover)

    def _unoffered(self, lease: Lease) -> bool:
        held = self._leases.of(lease.resource)
        return lease.handover is None or (held is not None and held.unsaid)

    async def _end(self, stored: Sequence[HeldLease]) -> None:
        mine = {lease.resource: lease.handover for lease, _ in self._leases.held() if lease.handover}
        self._until_ns = {r: self._until_ns.get(r, boot_ns() + int(OFFER_S * 1e9)) for r in mine} | {
            r: until_ns for r, until_ns in self._until_ns.items() if until_ns > boot_ns()
        }
        others = (held for held in stored if held.lease.holder.node != self._me.node) if mine else ()
        partners = {held.lease.resource for held in others if not may_take_over(held)}
        for resource, handover in mine.items():
            if resource in partners:
                self._until_ns[resource] = 0  # it was taken, so it ends when the other lease does
            elif handover.goes_to(self._me) or boot_ns() > self._until_ns[resource]:
                await self._leases.restate([resource], partial(_with, None))

    def _of(self, resources: Collection[ResourceId], writers: dict[DevNum, set[int]]) -> set[int]:
        return {pid for r in resources for dev in self._devices.counted_for(r) for pid in writers.get(dev, ())}

    async def _writers(self) -> dict[DevNum, set[int]]:
        """Also those that began before the kernel counted. Raises TimeoutError."""
        volumes = (lease.resource for lease, _ in self._leases.held() if is_volume(lease.resource))
        early = self._devices.used_uncounted(dev for r in volumes for dev in self._devices.counted_for(r))
        scanned = await self._disks.ask(PROCESSES, "/proc", self._disks.uses) if early else {}
        found = self._leases.uses.writers()
        for dev, used in scanned.items():
            found.setdefault(dev, set()).update(writer.pid for writer in used.writers)
            if used.mounted_at or used.swap or used.holders:
                found[dev].add(KERNEL)
        return found


def _with(handover: Handover | None, held: Held) -> Claim:
    return Claim(held.lease.resource, held.lease.mode, held.lease.extents, handover)
