# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the held layers below the device of a line: from the running stack, or else from the device's name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase

from enforcer.boot.fstab.layers import BCACHE, CRYPT, MD, VOLUME, HeldLayer, LayersByDevice
from enforcer.boot.hold import udev
from enforcer.boot.hold.hold_list import HoldList, HoldVerdict, dashed
from enforcer.boot.hold.md_settings import uuid_digits
from enforcer.boot.hold.members import MemberKind
from enforcer.boot.hold.plan import array_uuid
from enforcer.boot.hold.survey import EnforcedStack, HoldSurvey
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import volume_name
from enforcer.policy.checks import spellings
from enforcer.storage.usage.running_stacks import device_path

_ARRAY = re.compile(r"/dev/(?:md/(?:.*:)?|md|disk/by-id/md-name-(?:.*:)?|disk/by-id/md-uuid-)(.+)")


def has_lost_its_disks(device: Device) -> bool:
    """Return True if a device cannot be inspected just now.

    That excludes a disk without an identity, whose problem is permanent.
    """
    return bool(device.problem) and not device.unidentified


class LineLayers:
    """Finds the held layers below the devices of lines.

    ``arrays`` has the UUID for each path that mdadm.conf names.
    """

    def __init__(self, survey: HoldSurvey, listing: HoldList, arrays: Mapping[str, str]) -> None:
        self._survey, self._listing, self._arrays = survey, listing, arrays
        self._groups = {stack.name: stack for stack in survey.stacks if stack.metadata}

    def layers(self, paths: Iterable[str], before: LayersByDevice) -> LayersByDevice:
        """Return the layers below each device, omitting devices of which nothing is known."""
        found = {}
        for path in sorted(paths):
            device = self._find(path)
            device = None if device and has_lost_its_disks(device) and path in before else device
            if device and (below := self._running_layers(device, path)) is not None:
                found[path] = () if any(each.kind == CRYPT for each in below) else below
            elif named := tuple(self._layers_by_name(path)):
                old = before.get(path, ())  # the name does not reveal the layers below
                found[path] = (*old[:-1], *named) if old and old[-1][:2] == named[-1][:2] else named
            elif path in before:
                found[path] = before[path]
        return found

    def running(self, paths: Iterable[str]) -> LayersByDevice:
        """Find the layers below those devices that are there, down to the encrypted ones."""
        devices = {path: device for path in paths if (device := self._find(path)) and not has_lost_its_disks(device)}
        return {path: below for path, x in devices.items() if (below := self._running_layers(x, path)) is not None}

    def below_groups(self) -> LayersByDevice:
        """Find the layers below each group that has active volumes, by its name. Plain disks are no layers."""
        samples: dict[tuple[str, frozenset[DevNum]], Device] = {}
        volumes = {dev: name for dev, each in self._survey.devices.items() if (name := volume_name(each.device))}
        for dev, name in volumes.items():
            device, group = self._survey.devices[dev].device, name.partition("/")[0]
            foreign = frozenset(x for x in device.below if not volumes.get(x, "").startswith(f"{group}/"))
            if not has_lost_its_disks(device):
                samples.setdefault((group, foreign), device)
        found: dict[str, tuple[HeldLayer, ...]] = {}
        for (group, _), device in sorted(samples.items(), key=lambda item: (item[0][0], sorted(item[0][1]))):
            lower = (x for x in self._running_layers(device, "") or () if not x.name.startswith(f"{group}/"))
            found[group] = tuple(dict.fromkeys((*found.get(group, ()), *lower)))
        return found

    def is_here(self, lowest: HeldLayer) -> bool:
        """Return True if this node sees a disk of a stack.

        A line of crypttab names its own disk.
        """
        if lowest.kind == VOLUME:
            return lowest.name.partition("/")[0] in self._groups
        return lowest.kind == CRYPT or any(each.uuid == lowest.uuid for each in self._survey.members.values())

    def _find(self, path: str) -> Device | None:
        """Find a device by its path, ignoring the empty device that a stopped array may leave."""
        device = self._survey.finder.find(path)
        return None if device and device.name.startswith("md") and not device.size_bytes else device

    def _running_layers(self, device: Device, path: str) -> tuple[HeldLayer, ...] | None:
        """Return the layers below a running device, or None if it has just stopped."""
        below = tuple(self._held_layers(device, path))
        return below if (self._survey.root / f"sys/dev/block/{device.dev}").exists() else None

    def waits_for_gate(self, path: str) -> bool:
        """Return True if systemd sees a device only once the gate is in force."""
        survey = self._survey
        if (device := survey.finder.find(path)) is None or device.dev in survey.exempt:
            return False
        if (volume := survey.volume(device.dev)) and dashed(volume.lv) in self._listing.exempt:
            return False
        verdicts = {self._listing.verdict(survey.device_keys(dev)) for dev in (device.dev, *device.below)}
        return verdicts != {HoldVerdict.FREE} and (device.start is not None or bool(volume))

    def _held_layers(self, top: Device, path: str) -> Iterator[HeldLayer]:
        survey = self._survey
        stack = [top, *(survey.devices[dev].device for dev in top.below if dev in survey.devices)]
        if all(self._listing.verdict(survey.device_keys(each.dev)) is HoldVerdict.FREE for each in stack):
            return
        stack = sorted((each for each in stack if each.dev not in survey.exempt), key=lambda each: len(each.below))
        if any(each.name.startswith("drbd") for each in stack):
            return  # that layer is started by its own service, and udev then starts the rest
        encrypted = [each for each in stack if survey.dm_uuid(each.dev).startswith("CRYPT-")]
        stack = [each for each in stack if not any(each.dev in upper.below for upper in encrypted)]
        volumes = [each for each in stack if survey.dm_uuid(each.dev).startswith("LVM-")]
        parts = {dev for each in volumes for dev in each.below if self._group_uuid(dev) == self._group_uuid(each.dev)}
        for device in stack:
            if device in encrypted:
                yield HeldLayer(CRYPT, device_path(device))
            elif uuid := array_uuid(survey, device.dev):
                name = udev.read_record(survey.root, device.dev).properties.get("MD_DEVNAME")
                yield HeldLayer(MD, f"/dev/md/{name}" if name else device.path, uuid)
            elif re.fullmatch(r"bcache\d+", device.name):
                yield from (
                    HeldLayer(BCACHE, device.path, uuid) for uuid in udev.bcache_members(survey.root, device.dev)
                )
            elif device.dev not in parts and (volume := survey.volume(device.dev)):
                name = next((each[3:] for each in device.aliases if each.startswith("lv:")), "")
                uuid = "" if f"lv:{name}" in spellings.implied_names(path) else dashed(volume.lv)
                yield HeldLayer(VOLUME, name, uuid, self._follows_gate(name))

    def _group_uuid(self, dev: DevNum) -> str:
        return self._survey.dm_uuid(dev)[:36]

    def _follows_gate(self, name: str) -> bool:
        group, _, volume = name.partition("/")
        stack = self._groups.get(group)
        if stack is None or stack.metadata is None or (found := stack.metadata.group.volumes.get(volume)) is None:
            return False
        is_whole = is_leased_whole(self._survey, self._listing, stack)
        return found in stack.exempt or (stack.metadata.is_plain(found) and not is_whole)

    def _layers_by_name(self, path: str) -> Iterator[HeldLayer]:
        if array := _ARRAY.fullmatch(path):
            wanted = {array[1], f"md{array[1]}", uuid_digits(array[1]), uuid_digits(self._arrays.get(path, ""))}
            for stack in (each for each in self._survey.stacks if each.kind is MemberKind.MD):
                uuid = next(iter(stack.members.values())).uuid
                if wanted & {stack.name, uuid_digits(uuid)}:
                    yield HeldLayer(MD, f"/dev/md/{stack.name}" if path.startswith("/dev/disk/") else path, uuid)
                    return
        for name in {each[3:] for each in spellings.implied_names(path) if each.startswith("lv:")}:
            if name.partition("/")[0] in self._groups:
                yield HeldLayer(VOLUME, name, is_plain=self._follows_gate(name))


def is_leased_whole(survey: HoldSurvey, listing: HoldList, stack: EnforcedStack) -> bool:
    """Return True if even the plain volumes of a group stay down."""
    is_stacked = any(survey.devices[dev].device.start is None for dev in stack.members)
    return is_stacked or any(fnmatchcase(stack.name, mask) for mask in listing.whole)
