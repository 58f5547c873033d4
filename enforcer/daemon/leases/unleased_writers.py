# SPDX-License-Identifier: GPL-2.0-or-later
"""The second line of defence: finds a writer that has no lease, although our counts say that there is none.

It goes by two facts of the kernel's own. A device is still open after its lease has gone, or its count of written
sectors grows without a lease. Neither needs an open of the disk. It only notes the use, and never ends one. The round
then takes the lease back, or tells both nodes of the conflict.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Iterable, Mapping

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import Known
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId, Resources
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.scan import Usage
from enforcer.storage.usage.write_counts import WrittenDevices

log = logging.getLogger(__name__)
_ROUNDS = 5  # between two checks; a steady writer is found by the second one
_MEMORY = 4  # checks; beside a reader, a close writes nothing back, and the kernel does that half a minute later


class UnleasedWriters:
    """All methods run on the daemon's loop."""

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
        self._before = deque[dict[DevNum, Known]](maxlen=_MEMORY)  # at the last checks
        self._searched: set[DevNum] = set()  # they were open after a release

    def hear(self, held: Mapping[ResourceId, Held], changed: Collection[ResourceId]) -> None:
        """Follow the leases of this node."""
        for resource in changed:
            if resource in held and held[resource].lease.mode is not Mode.PR:
                self._leased.add(resource)
            elif resource in self._leased:
                self._leased.remove(resource)
                self._ended.add(resource)
                self._excused.pop(resource, None)  # the release has written the cache back

    async def round(self, unleased: Iterable[DevNum]) -> None:
        """Check, if that is due. ``unleased``: the uses without a lease that the round before has found."""
        known = self._devices.known
        self._rounds += 1
        self._excused.update((r, self._rounds) for dev in unleased if dev in known for r in known[dev].device.resources)
        if self._rounds % _ROUNDS:
            return
        ended = self._ended
        self._check_writes()
        self._ended = set()
        self._excused = {r: at for r, at in self._excused.items() if self._rounds - at < _MEMORY * _ROUNDS}
        self._before.append(dict(known))
        async for resource in in_portions(ended):
            self._check_opens(resource)

    def _check_writes(self) -> None:
        try:
            written = self._written.since_last_call()
        except OSError as error:
            log.log(logging.DEBUG if self._before else logging.WARNING, "writes cannot be counted: %s", error)
            return
        guarded = [self._devices.known[dev].device for dev in written if self._stayed_guarded(dev)]
        explained = Resources(self._leased.union(self._ended, self._excused) if guarded else ())
        for device in guarded:
            if any(map(explained.meet, device.resources)) or self._is_known_use(device):
                continue
            above = (
                each.dev for each in self._devices.catalogue.above(device.dev)
            )  # their writes count for this one too
            if all(dev not in written and self._stayed_guarded(dev) for dev in above):
                self._found(device)

    def _stayed_guarded(self, dev: DevNum) -> bool:
        """In mode audit, a counted writer may come and go without a lease."""
        before = self._before[-1].get(dev) if self._before else None
        now = self._devices.known.get(dev)
        if before is None or now is None or not now.device.resources or before.device.resources != now.device.resources:
            return False
        lately = (now, *(each[dev] for each in self._before if dev in each))
        return all(each.guarding.guarded and not each.guarding.audit for each in lately)

    def _is_known_use(self, device: Device) -> bool:
        return any(self._devices.uses.in_use(each.dev) for each in (device, *self._devices.catalogue.above(device.dev)))

    def _found(self, device: Device) -> None:
        if self._older.is_open_for_itself(device.dev):  # under a map, its count of openers would never end the use
            log.critical("%s is written to without a lease", device.name)
            self._disks.written.add(device.dev)
            used = Usage(written=True)
            self._devices.classifier.note_use(device.dev, used)
        self._older.suspect(device.dev, written=True)
        self._uncounted.look_again()

    def _check_opens(self, resource: ResourceId) -> None:
        """A quiet writer looks like a reader. So each device costs one look at most."""
        for dev in set(self._devices.catalogue.numbers_inside(resource)) - self._searched:
            device = self._devices.known[dev].device
            if not self._devices.table.covering(device) and self._older.is_open_for_itself(dev):
                self._searched.add(dev)
                self._older.suspect(dev, written=False)
                self._uncounted.look_again()
