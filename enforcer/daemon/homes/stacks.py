# SPDX-License-Identifier: GPL-2.0-or-later
"""Divide what the hold keeps stopped into stacks that one node runs at a time.

It also finds the running ones.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab.layers import BCACHE, MD, VOLUME, HeldLayer
from enforcer.boot.hold import udev
from enforcer.boot.hold.exposure import ExposureCheck
from enforcer.boot.hold.hold_list import HoldList, dashed
from enforcer.boot.hold.lines import is_leased_whole
from enforcer.boot.hold.md_settings import uuid_digits
from enforcer.boot.hold.members import MemberKind, MemberMetadata
from enforcer.boot.hold.survey import EnforcedStack, HoldSurvey
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.model.disks import volumes
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume, VolumeGroupMetadata

POOLS = ("thin-pool", "vdo-pool")


@dataclass(frozen=True, slots=True)
class HeldStack:
    """An md array, a member of bcache, a group that is leased whole, or a volume with those that depend on it."""

    key: str  # the same on all nodes
    unit: str
    name: str
    kind: MemberKind
    members: frozenset[DevNum]
    disks: frozenset[ResourceId]  # of the members
    resources: frozenset[ResourceId]  # a node that runs it has leases on these
    own_luns: frozenset[str]  # that hold nothing else
    layers: tuple[HeldLayer, ...]  # that udev would start without the hold
    has_line: bool  # that starts it at boot
    volumes: frozenset[str] = frozenset()  # GROUP/VOLUME
    device: str = ""  # the path of an md array, while it runs

    @property
    def aliases(self) -> tuple[str, ...]:
        groups = {f"vg:{name.partition('/')[0]}" for name in self.volumes}
        return (*sorted(groups), *sorted(f"lv:{name}" for name in self.volumes))


class RunningStacks:
    """Finds the devices of the stacks that run here. It is valid until the catalogue changes."""

    def __init__(self, devices: Catalogue, root: Path) -> None:
        self._devices, self._root = devices, root
        self._volumes: dict[frozenset[DevNum], dict[str | None, list[Device]]] = {}  # by a group's members, and name

    def devices_of(self, stack: HeldStack) -> list[Device]:
        """List the devices of a stack and all that lie on them, if it runs here."""
        if stack.kind is MemberKind.BCACHE:  # no device lies on a cache
            registered = (dev for dev in stack.members if (self._root / f"sys/dev/block/{dev}/bcache").exists())
            own = [known.device for dev in registered if (known := self._devices.known.get(dev))]
        elif stack.kind is MemberKind.MD:
            own = [each for each in self._above(stack.members) if each.name.startswith("md")]
        else:
            by_name = self._volumes_on(stack.members)
            own = [each for name in stack.volumes for each in by_name.get(name, ())]
        numbers = {each.dev for each in own}
        return [*own, *(each for each in self._above(numbers) if each.dev not in numbers)]

    def _above(self, numbers: Iterable[DevNum]) -> Iterable[Device]:
        return {each.dev: each for dev in numbers for each in self._devices.above(dev)}.values()

    def _volumes_on(self, members: frozenset[DevNum]) -> dict[str | None, list[Device]]:
        if members not in self._volumes:
            by_name = self._volumes[members] = {}
            for each in self._above(members):
                by_name.setdefault(volumes.volume_name(each), []).append(each)
        return self._volumes[members]


class _GroupLayout(NamedTuple):
    """What the stacks of one group share. Each key is the UUID of a physical volume."""

    group: VolumeGroupMetadata
    disks: dict[str, set[ResourceId]]  # of all members with that UUID; a copy of a disk has it too
    places: dict[str, frozenset[ResourceId]]  # of the last of those members
    names: dict[str, set[str]]  # of the volumes on it, except the spare of the pools


class HeldStacks:
    """The held stacks in one snapshot of the hold.

    ``of_lines`` are the layers that lines start at boot. Do not use it on the event loop.
    """

    def __init__(
        self, survey: HoldSurvey, listing: HoldList, exposure: ExposureCheck, of_lines: Iterable[HeldLayer]
    ) -> None:
        self._survey, self._listing, self._exposure = survey, listing, exposure
        self._of_lines = {each.name if each.kind == VOLUME else each.uuid for each in of_lines}
        self._parts: dict[str, set[ResourceId]] = {}  # by LUN
        for resource in (each for device in survey.on_disks for each in device.resources if each.path):
            self._parts.setdefault(resource.lun, set()).add(resource)
        self.by_key = {each.key: each for stack in survey.stacks for each in self._divide(stack)}
        self._read = {str(x) for device in survey.on_disks if device.dev not in survey.unread for x in device.resources}
        bare = (dev for dev, member in survey.members.items() if member.kind is MemberKind.LVM and not member.metadata)
        new = (each.dev for each in survey.on_disks if not udev.read_record(survey.root, each.dev).properties)
        self._unclear = {*map(str, self._disks({*bare, *new}))}

    def would_list(self, disks: Collection[str], *, was_there: bool) -> bool:
        """Return True if a stack on these disks would be listed.

        A first scan may come before that of udev, or miss metadata that another node is just writing.
        """
        return self._read.issuperset(disks) and (was_there or self._unclear.isdisjoint(disks))

    def _divide(self, stack: EnforcedStack) -> Iterator[HeldStack]:
        if stack.metadata is not None:
            group = stack.metadata.group
            layout = self._layout(stack, group)
            if is_leased_whole(self._survey, self._listing, stack):
                yield self._stack_of_volumes(stack, layout, None, [*stack.enforced])
            else:
                for base, tied in _by_base(stack.metadata, stack.active).items():
                    yield self._stack_of_volumes(stack, layout, group.volumes[base], tied)
        elif stack.kind is not MemberKind.LVM:
            yield self._stack_of_members(stack)

    def _stack_of_members(self, stack: EnforcedStack) -> HeldStack:
        uuid, disks = next(iter(stack.members.values())).uuid, self._disks(stack.members)
        named = (
            path for path, each in self._exposure.real_root.md.uuids.items() if uuid_digits(each) == uuid_digits(uuid)
        )
        path = next((each for each in named if each.startswith("/")), f"/dev/md/{stack.name}")
        layer = HeldLayer(MD, path, uuid) if stack.kind is MemberKind.MD else HeldLayer(BCACHE, stack.name, uuid)
        return HeldStack(
            key=_key(uuid),
            unit=uuid_digits(uuid) if stack.kind is MemberKind.MD else "bcache",  # a device appears only with its cache
            name=stack.describe(),
            kind=stack.kind,
            members=frozenset(stack.members),
            disks=disks,
            resources=disks,
            own_luns=self._exclusive_luns(disks),
            layers=(layer,) if self._exposure.udev_would_start(stack, []) else (),
            has_line=uuid in self._of_lines,
            device=self._path_of_array(stack),
        )

    def _layout(self, stack: EnforcedStack, group: VolumeGroupMetadata) -> _GroupLayout:
        """Sort the members and the volumes of a group by physical volume."""
        layout = _GroupLayout(group, {}, {}, {})
        for dev, member in stack.members.items():
            label = member.uuid.replace("-", "")
            layout.places[label] = self._disks([dev])
            layout.disks.setdefault(label, set()).update(layout.places[label])
        for volume in (each for each in group.volumes.values() if not each.name.endswith("_pmspare")):
            for label in volume.disks():
                layout.names.setdefault(label, set()).add(volume.name)
        return layout

    def _stack_of_volumes(
        self, stack: EnforcedStack, layout: _GroupLayout, base: Volume | None, tied: list[Volume]
    ) -> HeldStack:
        """Build the stack of some volumes. Without ``base``, the group is leased whole."""
        group, places = layout.group, layout.places
        parts = group.tied_to(tied)
        used = {label for part in parts for label in part.disks()}
        own = {each.name for each in parts}
        shared = {label for label in used if not layout.names.get(label, set()) <= own}
        disks = frozenset(disk for label in (used if base else places) for disk in layout.disks.get(label, ()))
        named = {f"{group.name}/{each.name}": each for each in tied}
        starting = (item for item in named.items() if self._exposure.udev_would_start(stack, [item[1]]))
        return HeldStack(
            key=_key(group.uuid + (base.uuid if base else "")),
            unit=group.uuid,
            name=f"the volume {group.name}/{base.name}" if base else f"the volume group {group.name}",
            kind=MemberKind.LVM,
            members=frozenset(stack.members),
            disks=disks,
            resources=resources_of(parts, places) if base else disks,
            own_luns=self._exclusive_luns({disk for label in used - shared for disk in places.get(label, ())}),
            layers=tuple(HeldLayer(VOLUME, name, dashed(each.uuid)) for name, each in starting),
            has_line=not self._of_lines.isdisjoint(named),
            volumes=frozenset(named),
        )

    def _disks(self, members: Iterable[DevNum]) -> frozenset[ResourceId]:
        return frozenset(each for dev in members for each in self._survey.devices[dev].device.resources)

    def _exclusive_luns(self, disks: Collection[ResourceId]) -> frozenset[str]:
        """Name the LUNs that have no other partition than these."""
        whole = (each for each in disks if not volumes.is_volume(each))
        return frozenset(each.lun for each in whole if self._parts.get(each.lun, set()).issubset(disks))

    def _path_of_array(self, stack: EnforcedStack) -> str:
        for array in self._survey.arrays if stack.kind is MemberKind.MD else ():
            if "p" not in array.name and not stack.members.keys().isdisjoint(array.below):
                name = udev.read_record(self._survey.root, array.dev).properties.get("MD_DEVNAME")
                return f"/dev/md/{name}" if name else array.path
        return ""


def resources_of(parts: Iterable[Volume], places: dict[str, frozenset[ResourceId]]) -> frozenset[ResourceId]:
    """Name the leases of these volumes. ``places``: the resources of each physical volume, by its UUID."""
    return frozenset(
        volumes.child_resource(disk, volumes.VOLUME + names.sanitise(part.uuid))
        for part in parts
        for label in part.disks()
        for disk in places.get(label, ())
    )


def _by_base(metadata: MemberMetadata, active: Iterable[Volume]) -> dict[str, list[Volume]]:
    """Sort volumes by the name of their pool or origin, which outlasts the others. A mirror is its own base."""
    group = metadata.group
    origins = {
        store: origin
        for snapshot in group.volumes.values()
        if snapshot.kind == "snapshot"
        for origin in metadata.words("segment1/origin", snapshot) & snapshot.made_of
        for store in snapshot.made_of
    }
    found: dict[str, list[Volume]] = {}
    for volume in active:
        origin = group.volumes[origins.get(volume.name, volume.name)]
        pools = (name for name in sorted(origin.made_of) if group.volumes[name].kind in POOLS)
        found.setdefault(next(pools, origin.name), []).append(volume)
    return found


def _key(uuid: str) -> str:
    """Shorten a UUID, because the records of all nodes share a megabyte on some stores."""
    return hashlib.sha256(uuid.encode()).hexdigest()[:12]
