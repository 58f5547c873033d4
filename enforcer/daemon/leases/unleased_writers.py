# SPDX-License-Identifier: GPL-2.0-or-later
"""The second line of defence: finds a writer without a lease, although our counts show none.

It relies on two facts of the kernel's own: a device is still open after its lease has gone, or its count of written
sectors grows without a lease. Neither needs an open of the disk. It only records the use, and never ends one. The round
then acquires the lease again, or reports the conflict to both nodes.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Iterable, Mapping

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId, ResourceSet
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.scan import Usage
from enforcer.storage.usage.write_counts import WrittenDevices

log = logging.getLogger(__name__)
_ROUNDS = 5  # between two checks; a steady writer is found by the second one
# checks; beside a reader, a close writes nothing back, and the kernel does that half a minute later.
_REMEMBERED_CHECKS = 4


class UnleasedWriters:
    """Detects writers without a lease. All methods run on the daemon's loop."""

    def __init__(self, devices: Devices, uncounted: UncountedUses, disks: DiskAccess) -> None:
        self._devices = devices
        self._older = devices.uses.older
        self._uncounted = uncounted
        self._disks = disks
        self._written = WrittenDevices(disks.root)
        self._rounds = 0
        self._leased: set[ResourceId] = set()  # for writing
        self._ended: set[ResourceId] = set()  # those leases that have gone since the last check
        self._excused: dict[ResourceId, int] = {}  # the last round in which it had a known use without a lease
        self._history = deque[dict[DevNum, KnownDevice]](maxlen=_REMEMBERED_CHECKS)  # at the last checks
        self._searched: set[DevNum] = set()  # they were open after a release

    def on_leases_changed(self, held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
        """Track the changes of this node's leases."""
        for resource in changed:
            if resource in held and held[resource].lease.mode is not Mode.PR:
                self._leased.add(resource)
            elif resource in self._leased:
                self._leased.remove(resource)
                self._ended.add(resource)
                self._excused.pop(resource, None)  # the release has written the cache back

    async def run_round(self, unleased: Iterable[DevNum]) -> None:
        """Check for writers, if that is due.

        ``unleased``: the uses without a lease that the round before has found.
        """
        known = self._devices.known
        self._rounds += 1
        self._excused.update((r, self._rounds) for dev in unleased if dev in known for r in known[dev].device.resources)
        if self._rounds % _ROUNDS:
            return
        ended = self._ended
        self._check_writes()
        self._ended = set()
        self._excused = {r: at for r, at in self._excused.items() if self._rounds - at < _REMEMBERED_CHECKS * _ROUNDS}
        self._history.append(dict(known))
        async for resource in in_batches(ended):
            self._check_opens(resource)

    def _check_writes(self) -> None:
        try:
            written = self._written.since_last_call()
        except OSError as error:
            log.log(logging.DEBUG if self._history else logging.WARNING, "writes cannot be counted: %s", error)
            return
        guarded = [self._devices.known[dev].device for dev in written if self._stayed_guarded(dev)]
        explained = ResourceSet(self._leased.union(self._ended, self._excused) if guarded else ())
        for device in guarded:
            if any(map(explained.overlaps, device.resources)) or self._is_known_use(device):
                continue
            above = (
                each.dev for each in self._devices.catalogue.above(device.dev)
            )  # their writes count for this one too
            if all(dev not in written and self._stayed_guarded(dev) for dev in above):
                self._record_writer(device)

    def _stayed_guarded(self, dev: DevNum) -> bool:
        """Return True if leases were enforced on the device at all recent checks.

        In mode audit, a counted writer may come and go without a lease.
        """
        before = self._history[-1].get(dev) if self._history else None
        now = self._devices.known.get(dev)
        if before is None or now is None or not now.device.resources or before.device.resources != now.device.resources:
            return False
        lately = (now, *(each[dev] for each in self._history if dev in each))
        return all(each.guarding.guarded and not each.guarding.audit for each in lately)

    def _is_known_use(self, device: Device) -> bool:
        return any(self._devices.uses.in_use(each.dev) for each in (device, *self._devices.catalogue.above(device.dev)))

    def _record_writer(self, device: Device) -> None:
        if self._older.is_open_directly(device.dev):  # under a map, its count of openers would never end the use
            log.critical("%s is written to without a lease", device.name)
            self._disks.written.add(device.dev)
            used = Usage(written=True)
            self._devices.classifier.record_use(device.dev, used)
        self._older.record_suspicion(device.dev, written=True)
        self._uncounted.request_scan()

    def _check_opens(self, resource: ResourceId) -> None:
        """Request a scan if a device is still open after the release of its lease.

        A quiet writer looks like a reader. So each device costs one scan at most.
        """
        for dev in set(self._devices.catalogue.numbers_inside(resource)) - self._searched:
            device = self._devices.known[dev].device
            if not self._devices.table.covering_leases(device) and self._older.is_open_directly(dev):
                self._searched.add(dev)
                self._older.record_suspicion(dev, written=False)
                self._uncounted.request_scan()
