# SPDX-License-Identifier: GPL-2.0-or-later
"""The catalogue of the node's block devices. It reads no file and writes no table.

There may be thousands of devices. So those of one LUN are found without visiting the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from enforcer.daemon.devices.known import KnownDevice
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import has_volume_extents
from enforcer.util.index import GroupIndex


class GuardProfile(NamedTuple):
    """The guarding and attachment of a device. Hundreds of devices on one LUN have few profiles."""

    rule: str
    audit: bool
    attached_by: str


class Catalogue:
    """Keeps the known devices, and finds them by LUN, by resource and by the device below."""

    def __init__(self) -> None:
        self.known: dict[DevNum, KnownDevice] = {}  # written by remember() and drop() alone
        self.changes = 0  # of devices
        self.guarding_changes = 0  # changes of how an unchanged device is guarded
        self.last_scan: dict[DevNum, int] = {}  # the number of the scan from which a device's entry comes
        self.needs_rescan: set[DevNum] = set()  # may lie elsewhere now, and no event reports that
        # Is called when ``changes`` or ``needs_rescan`` may have grown.
        self.on_change: Callable[[], None] = lambda: None
        self._on_lun = GroupIndex[str, DevNum]()  # also by names that only other nodes have for a LUN
        self._non_volumes = GroupIndex[str, DevNum]()  # the same, but a group may have hundreds of volumes
        self._profiles: dict[str, dict[GuardProfile, int]] = {}  # by LUN, how many devices are of each
        self._spanning = GroupIndex[str, DevNum]()  # with several resources
        self._above = GroupIndex[DevNum, DevNum]()  # a device -> what stands on it
        self._inside = GroupIndex[ResourceId, DevNum]()  # a resource -> what lies in it, or is all of it
        self._by_resource = GroupIndex[ResourceId, DevNum]()
        self._possibly_lost: set[DevNum] = set()
        self._system: set[DevNum] = set()

    def remember(self, known: KnownDevice) -> None:
        """Add or update a device, and index it."""
        device, before = known.device, self.known.get(known.device.dev)
        self.known[device.dev] = known
        if before is None or (before.device, before.alias_resources) != (device, known.alias_resources):
            self.changes += 1
            self.on_change()
            self._on_lun.put(device.dev, (r.lun for r in (*device.resources, *device.former)))
            luns = [r.lun for r in device.resources]
            self._non_volumes.put(device.dev, luns if device.carrier or not has_volume_extents(device) else ())
            self._spanning.put(device.dev, luns if len(luns) > 1 else ())
            self._above.put(device.dev, device.below)
            self._by_resource.put(device.dev, (*device.resources, *device.former))
            self._inside.put(
                device.dev, (whole for r in (*device.resources, *device.former) for whole in r.with_ancestors())
            )
            if before is not None and _inherited_fields(before.device) != _inherited_fields(device):
                self.needs_rescan.update(self._above.items_in(device.dev))
        elif before.guarding != known.guarding:
            self.guarding_changes += 1
        self._count_profile(before, -1)
        self._count_profile(known, 1)
        (self._possibly_lost.add if known.may_be_lost else self._possibly_lost.discard)(device.dev)
        (self._system.add if device.system else self._system.discard)(device.dev)

    def schedule_rescan(self, devices: Iterable[DevNum]) -> None:
        """Have these devices rescanned soon."""
        self.needs_rescan.update(devices)
        self.on_change()

    def drop(self, dev: DevNum) -> None:
        """Remove a device from the catalogue and from every index."""
        self._count_profile(self.known.get(dev), -1)
        self.changes += self.known.pop(dev, None) is not None
        self.on_change()
        self.last_scan.pop(dev, None)
        for index in (self._on_lun, self._non_volumes, self._spanning, self._above, self._inside, self._by_resource):
            index.drop(dev)
        self._possibly_lost.discard(dev)
        self._system.discard(dev)

    def on_lun(self, lun: str) -> list[Device]:
        """Return all devices on a LUN, whole disks first."""
        found = [self.known[dev].device for dev in self._on_lun.items_in(lun)]
        return sorted((d for d in found if any(r.lun == lun for r in d.resources)), key=lambda d: (len(d.below), d.dev))

    def non_volumes_on(self, lun: str) -> list[Device]:
        """Return the devices on a LUN, without logical volumes and what is stacked on them.

        Multipath maps are always included.
        """
        return sorted(
            (self.known[dev].device for dev in self._non_volumes.items_in(lun)), key=lambda d: (len(d.below), d.dev)
        )

    def is_audited(self, lun: str) -> bool:
        """True if a rule in mode audit guards a device on the LUN."""
        return any(kind.audit for kind in self.guard_profiles(lun))

    def guard_profiles(self, lun: str) -> list[GuardProfile]:
        """Return the distinct guard profiles of the devices on a LUN."""
        return list(self._profiles.get(lun, ()))

    def _count_profile(self, known: KnownDevice | None, change: int) -> None:
        if known is None:
            return
        kind = GuardProfile(known.guarding.rule, known.guarding.audit, known.device.attached_by)
        for resource in known.device.resources:
            counts = self._profiles.setdefault(resource.lun, {})
            counts[kind] = counts.get(kind, 0) + change
            if not counts[kind]:
                del counts[kind]
            if not counts:
                del self._profiles[resource.lun]

    def linked_luns(self, lun: str) -> set[str]:
        """Return the LUN, and all LUNs that share a device with it."""
        return {lun, *(r.lun for dev in self._spanning.items_in(lun) for r in self.known[dev].device.resources)}

    def with_resource(self, resource: ResourceId) -> list[Device]:
        """Return all devices that are the whole of a resource, the lowest first."""
        found = [
            d for dev in self._by_resource.items_in(resource) if resource in (d := self.known[dev].device).resources
        ]
        return sorted(found, key=lambda d: (len(d.below), d.dev)) if len(found) > 1 else found

    def system_devices(self) -> list[Device]:
        """Return all devices that the system itself runs on."""
        return [self.known[dev].device for dev in sorted(self._system)]

    def above(self, dev: DevNum) -> list[Device]:
        """Return all devices that are stacked on this one."""
        return [self.known[each].device for each in self._above.items_in(dev)]

    def overlapping(self, resource: ResourceId) -> list[DevNum]:
        """Return all devices that lie in the resource, or that contain it."""
        wider = [dev for whole in resource.with_ancestors() for dev in self._by_resource.items_in(whole)]
        return list(dict.fromkeys((*wider, *self._inside.items_in(resource))))

    def possibly_lost(self) -> Iterator[Device]:
        """All devices for which :attr:`KnownDevice.may_be_lost` holds."""
        return (self.known[dev].device for dev in self._possibly_lost)

    def numbers_on(self, lun: str) -> tuple[DevNum, ...]:
        """The numbers of the devices on a LUN. A former name of the LUN counts too."""
        return self._on_lun.items_in(lun)

    def numbers_of(self, resource: ResourceId) -> tuple[DevNum, ...]:
        """The numbers of the devices that are the whole of a resource. A former name counts too."""
        return self._by_resource.items_in(resource)

    def numbers_inside(self, resource: ResourceId) -> tuple[DevNum, ...]:
        """The numbers of the devices that lie in a resource, or are all of it. A former name counts too."""
        return self._inside.items_in(resource)


def _inherited_fields(device: Device) -> tuple[object, ...]:
    """Return the fields of a device that those above it inherit."""
    return device.resources, device.extents, device.problem, device.transports
