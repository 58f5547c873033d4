# SPDX-License-Identifier: GPL-2.0-or-later
"""A snapshot of the node for the hold: enforced and exempt devices, and the stacks on them."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab.check import DeviceFinder
from enforcer.boot.fstab.layers import HeldLayer
from enforcer.boot.hold import hold_list, udev
from enforcer.boot.hold.hold_list import LIST, DeviceKeys, HoldVerdict, dashed
from enforcer.boot.hold.members import MemberKind, MemberMetadata, StackMember
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.findings import format_names
from enforcer.policy.engine import DeviceGuard, PolicyFacts, decide_guard
from enforcer.policy.rules import Policy, RuleMode
from enforcer.storage import sysfs
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume


class SurveyedDevice(NamedTuple):
    """A device, and what the cluster knows of it."""

    device: Device
    facts: PolicyFacts


@dataclass(frozen=True, slots=True)
class EnforcedStack:
    """An md array, a member of bcache or a volume group, of which something is enforced."""

    kind: MemberKind
    name: str
    members: Mapping[DevNum, StackMember]
    metadata: MemberMetadata | None = None
    enforced: tuple[Volume, ...] = ()
    exempt: tuple[Volume, ...] = ()  # all other visible volumes

    @property
    def active(self) -> list[Volume]:
        """The enforced volumes that have metadata of their own, and write it once they run."""
        return [each for each in self.enforced if self.metadata and not self.metadata.is_plain(each)]

    def describe(self, volumes: Iterable[Volume] = ()) -> str:
        if self.kind is not MemberKind.LVM:
            return f"the {'md array' if self.kind is MemberKind.MD else 'bcache member'} {self.name}"
        return format_names([f"{self.name}/{each.name}" for each in volumes])


class HoldSurvey:
    """The node's devices and stacks as the hold sees them.

    It reads sysfs and udev's records, and no disk. Do not call it on the event loop.
    """

    def __init__(
        self,
        root: Path,
        policy: Policy,
        devices: Mapping[DevNum, SurveyedDevice],
        own_paths: Iterable[str],
        *,
        with_audit: bool = False,
        unheld: Collection[HeldLayer] = (),
    ) -> None:
        """Classify the devices.

        ``own_paths`` are devices that the system needs. ``with_audit`` treats mode audit as enforce.
        """
        # The daemon may not know yet that a device has gone. It would replace what is remembered of it.
        devices = {dev: each for dev, each in devices.items() if os.access(sysfs.link_of(root, dev), os.F_OK)}
        self.root, self.policy, self.devices = root, policy, devices
        self._with_audit, self.unheld = with_audit, unheld
        self.finder = DeviceFinder(root, [each.device for each in devices.values()])
        self.own_paths = [*own_paths]
        named = {path: found for path in self.own_paths if (found := self.finder.find(path))}
        # No line means a member of a stack, but a name such as sda1 may lead to one in this boot.
        self.own = {path: device for path, device in named.items() if not udev.is_member(root, device.dev)}
        self.arrays = [device for device, _ in devices.values() if re.fullmatch(r"md\w+", device.name) and device.below]
        self.own |= {_off_key(rule, array): array for array in self.arrays if (rule := self._off_rule(array))}
        self.exempt = {dev for dev, each in devices.items() if each.device.system}
        self.exempt.update(dev for device in self.own.values() for dev in (device.dev, *device.below))
        self.members: dict[DevNum, StackMember] = {}  # the caller reads the labels of ``devices_to_read``
        self.unread: set[DevNum] = set()

    def with_exempt(self, paths: Iterable[str], layers: Collection[HeldLayer]) -> HoldSurvey:
        """Return a copy in which these devices and layers are exempt too."""
        own = (*self.own_paths, *paths)
        other = HoldSurvey(self.root, self.policy, self.devices, own, unheld=layers)
        other.members = {dev: member for dev, member in self.members.items() if dev in other.devices}
        other.unread = self.unread
        return other

    def still_needs(self, key: str) -> bool:
        """Return True if a key of an earlier ``own`` still counts, although its device may be absent."""
        if not key.startswith("off:"):
            return key in self.own_paths
        name = key.split(":")[1]
        is_off = (rule := self.policy.rule(name)) is not None and rule.mode is RuleMode.OFF
        return is_off and all(_off_key(name, array) != key for array in self.arrays)

    def _off_rule(self, array: Device) -> str:
        """Name the rule in mode off that fits an md array, or the whole group on it. Some volumes may be down."""
        above = [each for each in self.devices.values() if array.dev in each.device.below]
        groups = [
            SurveyedDevice(
                replace(device, aliases=tuple(name for name in device.aliases if name.startswith("vg:"))), facts
            )
            for device, facts in above
        ]
        for group in ([self.devices[array.dev]], above + groups):
            rules = [
                None if (x := decide_guard(self.policy, *each)).guarded else self.policy.rule(x.rule) for each in group
            ]
            if rules and all(rule and rule.mode is RuleMode.OFF for rule in rules):
                return rules[0].id if rules[0] else ""
        return ""

    def enforces(self, device: Device, facts: PolicyFacts) -> bool:
        """Return True if the policy would enforce on a device if it were not the system's."""
        return self._is_enforced(decide_guard(self.policy, replace(device, system=""), facts))

    def _is_enforced(self, guarding: DeviceGuard) -> bool:
        return guarding.guarded and (self._with_audit or not guarding.audit) and guarding.default != "unknown"

    @cached_property
    def on_disks(self) -> list[Device]:
        """The disks and their partitions. A LUN with a multipath map is seen through that."""
        paths = {dev for dev, (device, _) in self.devices.items() if device.carrier and not device.below}
        return [
            device
            for device, _ in self.devices.values()
            if device.start is not None and device.size_bytes and not device.problem
            if device.name.startswith("dm-") or paths.isdisjoint((device.dev, *device.below))
        ]

    @cached_property
    def keys(self) -> dict[DevNum, str]:
        return {device.dev: udev.disk_key(self.root, device.dev) for device in self.on_disks}

    def device_keys(self, dev: DevNum) -> DeviceKeys:
        return DeviceKeys(self.keys.get(dev, ""), member.uuid if (member := self.members.get(dev)) else "")

    def dm_uuid(self, dev: DevNum) -> str:
        try:
            return sysfs.read_text(f"{sysfs.link_of(self.root, dev)}/dm/uuid") or ""
        except sysfs.Unreadable:
            return ""

    def volume(self, dev: DevNum) -> names.LvmUuid | None:
        """Identify a logical volume, unless it is one of the layers that LVM adds to it."""
        found = names.lvm_uuid(self.dm_uuid(dev)) if self.devices[dev].device.name.startswith("dm-") else None
        return found if found and not found.layer else None

    @cached_property
    def own_volumes(self) -> set[names.LvmUuid]:
        return {found for dev in self.exempt if dev in self.devices and (found := self.volume(dev))}

    def devices_to_read(self) -> list[Device]:
        """List the devices whose labels matter. Others are left alone, so that a local disk may sleep."""
        below_own = (self.devices[dev].device for dev in sorted(self.exempt & self.devices.keys()))
        stacked = [each for each in below_own if each.start is None and udev.holds_volumes(self.root, each.dev)]
        audit_too = HoldSurvey(self.root, self.policy, {}, (), with_audit=True)
        guarded = {dev for dev, each in self.devices.items() if each.facts.seen_by or audit_too.enforces(*each)}
        guarded.update(lower for dev in tuple(guarded) for lower in self.devices[dev].device.below)
        listed = hold_list.parse(read_text_or_empty(self.root / LIST))

        def is_listed(dev: DevNum) -> bool:
            """Return True if the list holds the UUID on a device.

            A rule for volumes fits no device while they are down, and the other nodes may be down too.
            """
            uuid = udev.read_record(self.root, dev).properties.get("ID_FS_UUID_ENC", "") if listed.rules else ""
            return listed.verdict(DeviceKeys(uuid=uuid)) is not HoldVerdict.FREE

        return [each for each in (*self.on_disks, *stacked) if each.dev in guarded or is_listed(each.dev)]

    def members_on_volumes(self) -> dict[DevNum, StackMember]:
        """Return the members of stacks that are logical volumes, from udev's records.

        An open of a volume would make its deactivation fail.
        """
        found = {}
        for dev in filter(self.volume, self.devices):
            properties = udev.read_record(self.root, dev).properties
            if properties.get("ID_FS_TYPE") in (MemberKind.MD, MemberKind.BCACHE):
                name = properties.get("ID_FS_LABEL", "").rpartition(":")[2]
                found[dev] = StackMember(
                    MemberKind(properties["ID_FS_TYPE"]), properties.get("ID_FS_UUID_ENC", ""), name
                )
        return found

    @cached_property
    def stacks(self) -> list[EnforcedStack]:
        together: dict[str, dict[DevNum, StackMember]] = {}
        for dev, member in sorted(self.members.items()):
            together.setdefault(member.metadata.group.uuid if member.metadata else member.uuid, {})[dev] = member
        return sorted(filter(None, map(self._stack, together.values())), key=lambda stack: (stack.kind, stack.name))

    def _stack(self, members: dict[DevNum, StackMember]) -> EnforcedStack | None:
        first = next(iter(members.values()))
        enforced = [dev for dev in members if self.enforces(*self.devices[dev])]
        if first.kind is not MemberKind.LVM:
            is_held = enforced and self.exempt.isdisjoint(members) and all(x.uuid != first.uuid for x in self.unheld)
            return EnforcedStack(first.kind, first.name or first.uuid, members) if is_held else None
        states = [each.metadata for each in members.values() if each.metadata]
        if not states:
            return None
        newest = max(states, key=lambda each: each.group.seqno)
        group, disk = newest.group, self.devices[[*enforced, *members][0]]
        own = {each.lv for each in self.own_volumes if each.vg == group.uuid}
        spared = {layer.uuid or layer.name for layer in self.unheld}
        own.update(x.uuid for x in group.volumes.values() if spared & {dashed(x.uuid), f"{group.name}/{x.name}"})
        own.update(part.uuid for uuid in own & group.by_uuid.keys() for part in group.parts(group.by_uuid[uuid]))
        held, exempt = list[Volume](), list[Volume]()
        for volume in (each for each in group.volumes.values() if each.visible):
            guarding = decide_guard(self.policy, as_device(disk.device, group.name, volume), disk.facts)
            is_held = self._is_enforced(guarding) or (bool(enforced) and not guarding.rule)
            (held if is_held and volume.uuid not in own else exempt).append(volume)
        parts = {part.uuid for volume in held for part in group.parts(volume) if part.kind.endswith("pool")} - own
        held += (volume for volume in exempt if volume.uuid in parts)  # such as the pool of an enforced thin volume
        exempt = [volume for volume in exempt if volume.uuid not in parts]
        if not (held or enforced):
            return None
        return EnforcedStack(MemberKind.LVM, group.name, members, newest, tuple(held), tuple(exempt))


def _off_key(rule: str, array: Device) -> str:
    return f"off:{rule}:{min(array.resources, default='')}"


def as_device(disk: Device, group: str, volume: Volume) -> Device:
    """Describe a volume as the rules would see it if it were active."""
    resources = tuple(ResourceId(each.lun, (*each.path, f"lv-{volume.uuid}")) for each in disk.resources)
    name = "-".join(each.replace("-", "--") for each in (group, volume.name))
    aliases = (*map(str, resources), *names.map_aliases(name, f"LVM-{volume.uuid:0>64}"))
    return replace(disk, resources=resources, aliases=aliases, system="", carrier=False)
