# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the shared disks that the CIB names and the gate leaves open. No I/O.

Only a rule for the disk itself counts. One for a volume or a map above it lets a standby overwrite the disk.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from enforcer.cluster.pacemaker.named_devices import NamedDevices
from enforcer.daemon.devices.known import Known
from enforcer.model.disks.resource import LOOK_LOCAL, Device, DevNum, UseKind
from enforcer.model.findings import Finding, finding, some
from enforcer.policy.match import Answer, match_device, rules_about_device
from enforcer.policy.rules import Policy


class WithoutRule:
    """``alone``: the store is for this node only, so no other node reports its disks."""

    def __init__(self, policy: Policy, known: Mapping[DevNum, Known], *, alone: bool) -> None:
        self._known = known
        disks = [each for each in known.values() if _is_disk(each.own, known)]
        self._disks = {each.device.dev for each in disks}
        guarding = ((each.device, policy.rule(each.guarding.rule)) for each in disks if each.guarding.guarded)
        # Virtual machines share disks that look local. A policy that guards one of them for the cluster shows that.
        shared = (disk for disk, rule in guarding if alone and rule and rule.multi_attached is not False)
        local = LOOK_LOCAL - {disk.attached_by for disk in shared}
        self._open = {
            each.device.dev
            for each in disks
            if not (each.guarding.guarded or each.device.system or _is_exempt(policy, each.device))
            and (each.facts.seen_by or each.device.attached_by not in local)
        }

    def may_have_labels(self) -> list[Device]:
        """List the devices whose label of LVM could make a finding."""
        return [each for each in self._plain() if any(self._open_disks(each))] if self._open else []

    def unshared(self) -> list[Device]:
        """List the devices whose label of LVM could keep them from being claimed."""
        return [each for each in self._plain() if not (each.system or self._known[each.dev].facts.seen_by)]

    def _plain(self) -> list[Device]:
        """A label in a logical volume is a guest's. A map stands for its paths. DRBD is not opened, nor its disk."""
        devices = [each.own for each in self._known.values()]
        maps = (each for each in devices if each.carrier and not _is_volume(each))
        hidden = {dev for each in maps for dev in each.below}
        hidden |= {dev for each in devices if each.backing for dev in (each.dev, *each.below)}
        return [each for each in devices if each.size_bytes and each.dev not in hidden and not _is_volume(each)]

    def findings(self, named: NamedDevices) -> list[Finding]:
        """Make one finding for each disk."""
        users: dict[str, tuple[Device, list[str]]] = {}
        for resource in named.resources:
            disks = {_name(disk): disk for device in named.of(resource) for disk in self._open_disks(device)}
            for name, disk in disks.items():
                users.setdefault(name, (disk, []))[1].append(resource.id)
        found = []
        for name, (disk, resources) in sorted(users.items()):
            said = f"{name} ({disk.name}) has no rule, but Pacemaker uses it for {some(resources)}"
            found.append(finding("resource-disk-unguarded", name, f"{said}: any node can write to it unasked"))
        return found

    def _open_disks(self, device: Device) -> Iterator[Device]:
        """Yield the topmost disks in the stack of a device, if they are open."""
        disks = [self._known[dev].own for dev in (device.dev, *device.below) if dev in self._disks]
        lower = {dev for each in disks for dev in each.below}
        return (each for each in disks if each.dev in self._open and each.dev not in lower)


def _is_exempt(policy: Policy, device: Device) -> bool:
    """Tell whether a rule means to leave an unguarded disk open. One for a type, a place or a program does not."""
    rules = (rule for rule in rules_about_device(policy, device) if match_device(rule, device) is not Answer.NO)
    return any(not rule.is_narrow and (rule.match.needs_device or UseKind.MOUNT in rule.on) for rule in rules)


def _is_disk(device: Device, known: Mapping[DevNum, Known]) -> bool:
    """Tell whether it is a disk, a multipath map, a partition or a volume of DRBD: each has one name on all nodes."""
    if not device.resources or _is_volume(device):
        return False
    lower = {resource for dev in device.below if dev in known for resource in known[dev].own.resources}
    return device.carrier or not lower.issuperset(device.resources)


def _is_volume(device: Device) -> bool:
    return any(alias.startswith("vg:") for alias in device.aliases)


def _name(disk: Device) -> str:
    other_names = {name for _, name in (*disk.twins, *disk.backing)}
    return str(next((each for each in disk.resources if each.lun not in other_names), disk.resources[0]))
