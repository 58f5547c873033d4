# SPDX-License-Identifier: GPL-2.0-or-later
"""The catalogue of the node's block devices. It reads no file and writes no table.

There may be thousands of devices. So those of one LUN are found without a look at the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from enforcer.daemon.devices.known import Known
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import lies_on_volumes
from enforcer.util.index import Index


class Kind(NamedTuple):
    """How a device is guarded and attached. Hundreds of devices on one LUN have few kinds."""

    rule: str
    audit: bool
    attached_by: str


class Catalogue:
    """Keeps the known devices, and finds them by LUN, by resource and by the device below."""

    def __init__(self) -> None:
        self.known: dict[DevNum, Known] = {}  # written by remember() and drop() alone
        self.changes = 0  # of devices
        self.judgements = 0  # changes of how an unchanged device is guarded
        self.last_look: dict[DevNum, int] = {}  # the number of the look that says what is known of a device
        self.unsettled: set[DevNum] = set()  # may lie elsewhere now, and no event tells
        self.on_change: Callable[[], None] = lambda: None  # is called when ``changes`` or ``unsettled`` may have grown
        self._on_lun = Index[str, DevNum]()  # also by names that only other nodes have for a LUN
        self._beside_volumes = Index[str, DevNum]()  # the same, but a group may have hundreds of volumes
        self._kinds: dict[str, dict[Kind, int]] = {}  # by LUN, how many devices are of each
        self._spanning = Index[str, DevNum]()  # with several resources
        self._above = Index[DevNum, DevNum]()  # a device -> what stands on it
        self._inside = Index[ResourceId, DevNum]()  # a resource -> what lies in it, or is all of it
        self._exactly = Index[ResourceId, DevNum]()
        self._perhaps_lost: set[DevNum] = set()
        self._of_system: set[DevNum] = set()

    def remember(self, known: Known) -> None:
        """Take note of a device, so that it is found by its LUN."""
        device, before = known.device, self.known.get(known.device.dev)
        self.known[device.dev] = known
        if before is None or (before.device, before.also) != (device, known.also):
            self.changes += 1
            self.on_change()
            self._on_lun.put(device.dev, (r.lun for r in (*device.resources, *device.former)))
            luns = [r.lun for r in device.resources]
            self._beside_volumes.put(device.dev, luns if device.carrier or not lies_on_volumes(device) else ())
            self._spanning.put(device.dev, luns if len(luns) > 1 else ())
            self._above.put(device.dev, device.below)
            self._exactly.put(device.dev, (*device.resources, *device.former))
            self._inside.put(device.dev, (whole for r in (*device.resources, *device.former) for whole in r.wholes()))
            if before is not None and _place(before.device) != _place(device):
                self.unsettled.update(self._above.of(device.dev))
        elif before.guarding != known.guarding:
            self.judgements += 1
        self._count(before, -1)
        self._count(known, 1)
        (self._perhaps_lost.add if known.may_be_lost else self._perhaps_lost.discard)(device.dev)
        (self._of_system.add if device.system else self._of_system.discard)(device.dev)

    def unsettle(self, devices: Iterable[DevNum]) -> None:
        """Have these devices looked at again soon."""
        self.unsettled.update(devices)
        self.on_change()

    def drop(self, dev: DevNum) -> None:
        """Remove a device from the catalogue and from every index."""
        self._count(self.known.get(dev), -1)
        self.changes += self.known.pop(dev, None) is not None
        self.on_change()
        self.last_look.pop(dev, None)
        for index in (self._on_lun, self._beside_volumes, self._spanning, self._above, self._inside, self._exactly):
            index.drop(dev)
        self._perhaps_lost.discard(dev)
        self._of_system.discard(dev)

    def on_lun(self, lun: str) -> list[Device]:
        """All devices that lie on a LUN, whole disks first."""
        found = [self.known[dev].device for dev in self._on_lun.of(lun)]
        return sorted((d for d in found if any(r.lun == lun for r in d.resources)), key=lambda d: (len(d.below), d.dev))

    def beside_volumes(self, lun: str) -> list[Device]:
        """The same without logical volumes and what stands on them. Multipath maps are always among them."""
        return sorted(
            (self.known[dev].device for dev in self._beside_volumes.of(lun)), key=lambda d: (len(d.below), d.dev)
        )

    def watched(self, lun: str) -> bool:
        """True if a rule in mode audit guards a device on the LUN."""
        return any(kind.audit for kind in self.kinds(lun))

    def kinds(self, lun: str) -> list[Kind]:
        """The kinds of all devices on a LUN, each once."""
        return list(self._kinds.get(lun, ()))

    def _count(self, known: Known | None, change: int) -> None:
        if known is None:
            return
        kind = Kind(known.guarding.rule, known.guarding.audit, known.device.attached_by)
        for resource in known.device.resources:
            counts = self._kinds.setdefault(resource.lun, {})
            counts[kind] = counts.get(kind, 0) + change
            if not counts[kind]:
                del counts[kind]
            if not counts:
                del self._kinds[resource.lun]

    def tied_to(self, lun: str) -> set[str]:
        """The LUN, and all that have a device in common with it."""
        return {lun, *(r.lun for dev in self._spanning.of(lun) for r in self.known[dev].device.resources)}

    def exactly(self, resource: ResourceId) -> list[Device]:
        """All devices that are the whole of a resource, the lowest first."""
        found = [d for dev in self._exactly.of(resource) if resource in (d := self.known[dev].device).resources]
        return sorted(found, key=lambda d: (len(d.below), d.dev)) if len(found) > 1 else found

    def of_system(self) -> list[Device]:
        """All devices that the system itself lives on."""
        return [self.known[dev].device for dev in sorted(self._of_system)]

    def above(self, dev: DevNum) -> list[Device]:
        """All devices that stand on this one."""
        return [self.known[each].device for each in self._above.of(dev)]

    def meeting(self, resource: ResourceId) -> list[DevNum]:
        """All devices that lie in the resource, or that it lies in."""
        wider = [dev for whole in resource.wholes() for dev in self._exactly.of(whole)]
        return list(dict.fromkeys((*wider, *self._inside.of(resource))))

    def perhaps_lost(self) -> Iterator[Device]:
        """All devices for which :attr:`Known.may_be_lost` holds."""
        return (self.known[dev].device for dev in self._perhaps_lost)

    def numbers_on(self, lun: str) -> tuple[DevNum, ...]:
        """The numbers of the devices on a LUN. A former name of the LUN counts too."""
        return self._on_lun.of(lun)

    def numbers_of(self, resource: ResourceId) -> tuple[DevNum, ...]:
        """The numbers of the devices that are the whole of a resource. A former name counts too."""
        return self._exactly.of(resource)

    def numbers_inside(self, resource: ResourceId) -> tuple[DevNum, ...]:
        """The numbers of the devices that lie in a resource, or are all of it. A former name counts too."""
        return self._inside.of(resource)


def _place(device: Device) -> tuple[object, ...]:
    """All of a device that those above it inherit."""
    return device.resources, device.extents, device.problem, device.transports
