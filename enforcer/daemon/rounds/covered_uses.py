# SPDX-License-Identifier: GPL-2.0-or-later
"""Every guarded device that is in use needs its lease, whenever the use began and the device came to be guarded.

What is in use here and leased to another node cannot be settled any more. It is told as a conflict.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping

from enforcer.cluster.store import Telling
from enforcer.model.lease import Standing
from enforcer.model.resource import DevNum, ResourceId
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.disks.known import Known
from enforcer.workflow.leasing.conflicts import Conflicts
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.leasing.unleased_writers import UnleasedWriters
from enforcer.workflow.pools.older_pools import OlderPools
from enforcer.workflow.portions import in_portions
from enforcer.workflow.requests.consent import Consent


class CoveredUses:
    """Finds uses without a lease, and takes the leases. ``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        consent: Consent,
        conflicts: Conflicts,
        notice: Callable[[str, str, Mapping[str, object]], None],
        pools: OlderPools | None = None,
        writers: UnleasedWriters | None = None,
    ) -> None:
        self._devices, self._leases = devices, leases
        self._consent, self._conflicts, self._notice = consent, conflicts, notice
        self._pools = pools
        self._writers = writers
        self._suspects: set[DevNum] = set()

    async def adopt(self) -> None:
        """Take up what this node held before the daemon started. Raises StoreUnavailable, LeaseLost."""
        for sentence, facts in await self._leases.take_up():
            self._notice("adopt", sentence, facts)

    def write_off(self) -> None:
        """Forget the left-over counts of guarded devices without a lease, for which no release does that.

        They are from before a rule or an upgrade, and would starve the watchdog in an outage. While the store answers,
        :meth:`cover` finds them.
        """
        for dev in self._leases.uses.counted():
            known = self._devices.known.get(dev)
            if known is not None and known.guarding.guarded and not self._devices.table.covering(known.device):
                self._leases.uses.write_off_closed(dev)

    async def cover(self, unconfirmed: Container[DevNum] = ()) -> bool:
        """Look once at every device that may be in use. False if one stays in use without a lease.

        An ``unconfirmed`` use keeps a lease that is held. It takes none and is no conflict, because it may be over.
        """
        if self._writers is not None:
            await self._writers.round(self._suspects)
        self._conflicts.begin()
        suspects, covered = set[DevNum](), True
        uses, readers = self._leases.uses, self._leases.readers.all()
        counted = uses.counted()
        perhaps_used = [dev for dev, known in self._devices.known.items() if known.device.in_use or dev in counted]
        async for dev in in_portions(perhaps_used):
            known = self._devices.known.get(dev)
            if known is None or not known.guarding.guarded or not known.device.resources:
                continue
            if dev in readers:
                continue  # it writes nothing, so without a lease it is no conflict
            uncounted = bool(known.device.in_use)
            if self._leases.covered(known.device):
                self._conflicts.leased(dev)
                if uncounted and not uses.permitted(dev):
                    self._leases.mark_uncounted(known.device)
            elif uncounted or (uses.seems_used(dev) and not self._devices.table.of_metadata(known.device)):
                suspects.add(dev)
                uses.write_off_closed(dev)
                if not uncounted and (dev not in self._suspects or not await uses.used(dev)):
                    continue  # perhaps it just ends: looked at again in the next round
                if uncounted and dev in unconfirmed:
                    continue
                covered &= await self._take(known)
        self._suspects = suspects
        if self._pools is not None:
            await self._pools.cover(self._conflicts)
        return covered

    async def settle(self, now: Telling) -> None:
        """After each look: tell the other nodes of conflicts, and hear of theirs. Raises StoreUnavailable."""
        await self._conflicts.settle({lease.resource for lease, _ in self._leases.held()}, now)

    async def _take(self, known: Known) -> bool:
        """True if it is leased now, or needs no lease any more."""
        device = known.device
        if self._has_ended(device.dev):
            return True
        denied = await self._consent.take_in_use(device)
        if denied is None:
            now = self._devices.known.get(device.dev)
            facts = {
                "resources": [*map(str, device.resources)],
                "token": self._devices.table.entry(now).token if now else 0,
            }
            self._notice("adopt", f"{device.name}, in use here, is leased now", facts)
            return True
        if self._has_ended(device.dev):  # the store may have taken long
            return True
        if denied.standing is Standing.ELSEWHERE and denied.blocking:
            self._conflicts.found(device, denied)
        else:
            self._conflicts.unclear(device, denied)
        return False

    def _has_ended(self, dev: DevNum) -> bool:
        self._devices.forget_ended_uses([dev])
        return not (self._devices.uses.any_noted([dev]) or self._leases.uses.seems_used(dev))

    def used(self) -> frozenset[ResourceId]:
        """Whatever is held here and in use, as the kernel counts."""
        devices = {lease.resource: self._devices.counted_for(lease.resource) for lease, _ in self._leases.held()}
        return frozenset(r for r, below in devices.items() if any(self._leases.uses.busy(dev) for dev in below))
