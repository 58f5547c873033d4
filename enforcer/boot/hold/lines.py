# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the held layers below the device of a line: from the running stack, or else from the device's name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase

from enforcer.boot.fstab.layers import BCACHE, CRYPT, MD, VOLUME, ByDevice, Layer
from enforcer.boot.hold import udev
from enforcer.boot.hold.listing import Listing, Verdict, dashed
from enforcer.boot.hold.md_settings import digits
from enforcer.boot.hold.members import Kind
from enforcer.boot.hold.plan import array_uuid
from enforcer.boot.hold.survey import Stack, Survey
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import volume_name
from enforcer.policy.checks import spellings
from enforcer.storage.usage.running_stacks import file_of

_ARRAY = re.compile(r"/dev/(?:md/(?:.*:)?|md|disk/by-id/md-name-(?:.*:)?|disk/by-id/md-uuid-)(.+)")


def has_lost_its_disks(device: Device) -> bool:
    """Tell whether nothing can be told of a device just now. A disk without an identity has its problem for good."""
    return bool(device.problem) and not device.unidentified


class Lines:
    """``arrays``: the UUID for each path that mdadm.conf names."""

    def __init__(self, survey: Survey, listing: Listing, arrays: Mapping[str, str]) -> None:
        self._survey, self._listing, self._arrays = survey, listing, arrays
        self._groups = {stack.name: stack for stack in survey.stacks if stack.metadata}

    def layers(self, paths: Iterable[str], before: ByDevice) -> ByDevice:
        """Leave out each device of which nothing is known."""
        found = {}
        for path in sorted(paths):
            device = self._find(path)
            device = None if device and has_lost_its_disks(device) and path in before else device
            if device and (below := self._of_running(device, path)) is not None:
                found[path] = () if any(each.kind == CRYPT for each in below) else below
            elif named := tuple(self._named(path)):
                old = before.get(path, ())  # the name tells nothing of the layers below
                found[path] = (*old[:-1], *named) if old and old[-1][:2] == named[-1][:2] else named
            elif path in before:
                found[path] = before[path]
        return found

    def running(self, paths: Iterable[str]) -> ByDevice:
        """Find the layers below those devices that are there, down to the encrypted ones."""
        devices = {path: device for path in paths if (device := self._find(path)) and not has_lost_its_disks(device)}
        return {path: below for path, x in devices.items() if (below := self._of_running(x, path)) is not None}

    def below_groups(self) -> ByDevice:
        """Find the layers below each group that has active volumes, by its name. Plain disks are no layers."""
        samples: dict[tuple[str, frozenset[DevNum]], Device] = {}
        volumes = {dev: name for dev, each in self._survey.devices.items() if (name := volume_name(each.device))}
        for dev, name in volumes.items():
            device, group = self._survey.devices[dev].device, name.partition("/")[0]
            foreign = frozenset(x for x in device.below if not volumes.get(x, "").startswith(f"{group}/"))
            if not has_lost_its_disks(device):
                samples.setdefault((group, foreign), device)
        found: dict[str, tuple[Layer, ...]] = {}
        for (group, _), device in sorted(samples.items(), key=lambda item: (item[0][0], sorted(item[0][1]))):
            lower = (x for x in self._of_running(device, "") or () if not x.name.startswith(f"{group}/"))
            found[group] = tuple(dict.fromkeys((*found.get(group, ()), *lower)))
        return found

    def is_here(self, lowest: Layer) -> bool:
        """Tell whether this node sees a disk of a stack. A line of crypttab names its own."""
        if lowest.kind == VOLUME:
            return lowest.name.partition("/")[0] in self._groups
        return lowest.kind == CRYPT or any(each.uuid == lowest.uuid for each in self._survey.members.values())

    def _find(self, path: str) -> Device | None:
        """An array that was stopped may leave an empty device behind."""
        device = self._survey.finder.find(path)
        return None if device and device.name.startswith("md") and not device.size_bytes else device

    def _of_running(self, device: Device, path: str) -> tuple[Layer, ...] | None:
        """Return None if the device has just stopped."""
        below = tuple(self._below(device, path))
        return below if (self._survey.root / f"sys/dev/block/{device.dev}").exists() else None

    def waits(self, path: str) -> bool:
        """Tell whether systemd sees a device only once the gate is in force."""
        survey = self._survey
        if (device := survey.finder.find(path)) is None or device.dev in survey.exempt:
            return False
        if (volume := survey.volume(device.dev)) and dashed(volume.lv) in self._listing.exempt:
            return False
        verdicts = {self._listing.verdict(survey.place(dev)) for dev in (device.dev, *device.below)}
        return verdicts != {Verdict.FREE} and (device.start is not None or bool(volume))

    def _below(self, top: Device, path: str) -> Iterator[Layer]:
        survey = self._survey
        stack = [top, *(survey.devices[dev].device for dev in top.below if dev in survey.devices)]
        if all(self._listing.verdict(survey.place(each.dev)) is Verdict.FREE for each in stack):
            return
        stack = sorted((each for each in stack if each.dev not in survey.exempt), key=lambda each: len(each.below))
        if any(each.name.startswith("drbd") for each in stack):
            return  # that layer is started by its own service, and udev then starts the rest
        encrypted = [each for each in stack if survey.dm_uuid(each.dev).startswith("CRYPT-")]
        stack = [each for each in stack if not any(each.dev in upper.below for upper in encrypted)]
        volumes = [each for each in stack if survey.dm_uuid(each.dev).startswith("LVM-")]
        parts = {dev for each in volumes for dev in each.below if self._group(dev) == self._group(each.dev)}
        for device in stack:
            if device in encrypted:
                yield Layer(CRYPT, file_of(device))
            elif uuid := array_uuid(survey, device.dev):
                name = udev.record(survey.root, device.dev).properties.get("MD_DEVNAME")
                yield Layer(MD, f"/dev/md/{name}" if name else device.path, uuid)
            elif re.fullmatch(r"bcache\d+", device.name):
                yield from (Layer(BCACHE, device.path, uuid) for uuid in udev.bcache_members(survey.root, device.dev))
            elif device.dev not in parts and (volume := survey.volume(device.dev)):
                name = next((each[3:] for each in device.aliases if each.startswith("lv:")), "")
                uuid = "" if f"lv:{name}" in spellings.around(path) else dashed(volume.lv)
                yield Layer(VOLUME, name, uuid, self._follows_gate(name))

    def _group(self, dev: DevNum) -> str:
        return self._survey.dm_uuid(dev)[:36]

    def _follows_gate(self, name: str) -> bool:
        group, _, volume = name.partition("/")
        stack = self._groups.get(group)
        if stack is None or stack.metadata is None or (found := stack.metadata.group.volumes.get(volume)) is None:
            return False
        is_whole = is_leased_whole(self._survey, self._listing, stack)
        return found in stack.exempt or (stack.metadata.is_plain(found) and not is_whole)

    def _named(self, path: str) -> Iterator[Layer]:
        if array := _ARRAY.fullmatch(path):
            wanted = {array[1], f"md{array[1]}", digits(array[1]), digits(self._arrays.get(path, ""))}
            for stack in (each for each in self._survey.stacks if each.kind is Kind.MD):
                uuid = next(iter(stack.members.values())).uuid
                if wanted & {stack.name, digits(uuid)}:
                    yield Layer(MD, f"/dev/md/{stack.name}" if path.startswith("/dev/disk/") else path, uuid)
                    return
        for name in {each[3:] for each in spellings.around(path) if each.startswith("lv:")}:
            if name.partition("/")[0] in self._groups:
                yield Layer(VOLUME, name, is_plain=self._follows_gate(name))


def is_leased_whole(survey: Survey, listing: Listing, stack: Stack) -> bool:
    """Tell whether even the plain volumes of a group stay down."""
    is_stacked = any(survey.devices[dev].device.start is None for dev in stack.members)
    return is_stacked or any(fnmatchcase(stack.name, mask) for mask in listing.whole)
