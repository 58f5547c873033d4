# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the shared disks that the CIB names and the gate leaves open. No I/O.

Only a rule for the disk itself counts. One for a volume or a map above it lets a standby overwrite the disk.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from enforcer.cluster.pacemaker.named_devices import NamedDevices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, Device, DevNum, UseKind
from enforcer.model.findings import Finding, finding, format_names
from enforcer.policy.match import MatchResult, match_device, rules_for_device
from enforcer.policy.rules import Policy


class DisksWithoutRule:
    """The shared disks that no rule guards.

    ``alone``: the store is for this node only, so no other node reports its disks.
    """

    def __init__(self, policy: Policy, known: Mapping[DevNum, KnownDevice], *, alone: bool) -> None:
        self._known = known
        disks = [each for each in known.values() if _is_disk(each.own, known)]
        self._disks = {each.device.dev for each in disks}
        guarding = ((each.device, policy.rule(each.guarding.rule)) for each in disks if each.guarding.guarded)
        # Virtual machines share disks that look local. A policy that guards one of them for the cluster shows that.
        shared = (disk for disk, rule in guarding if alone and rule and rule.multi_attached is not False)
        local = LOCAL_TRANSPORTS - {disk.attached_by for disk in shared}
        self._open = {
            each.device.dev
            for each in disks
            if not (each.guarding.guarded or each.device.system or _is_exempt(policy, each.device))
            and (each.facts.seen_by or each.device.attached_by not in local)
        }

    def label_candidates(self) -> list[Device]:
        """List the devices whose label of LVM could make a finding."""
        return [each for each in self._plain_devices() if any(self._open_disks(each))] if self._open else []

    def unshared_devices(self) -> list[Device]:
        """List the devices whose label of LVM could keep them from being claimed."""
        return [each for each in self._plain_devices() if not (each.system or self._known[each.dev].facts.seen_by)]

    def _plain_devices(self) -> list[Device]:
        """List the devices whose LVM label may be read.

        A label in a logical volume is a guest's. A map stands for its paths. DRBD is not opened, nor its disk.
        """
        devices = [each.own for each in self._known.values()]
        maps = (each for each in devices if each.carrier and not _is_volume(each))
        hidden = {dev for each in maps for dev in each.below}
        hidden |= {dev for each in devices if each.backing for dev in (each.dev, *each.below)}
        return [each for each in devices if each.size_bytes and each.dev not in hidden and not _is_volume(each)]

    def findings(self, named: NamedDevices) -> list[Finding]:
        """Make one finding for each disk."""
        users: dict[str, tuple[Device, list[str]]] = {}
        for resource in named.resources:
            disks = {
                _disk_name(disk): disk for device in named.of_resource(resource) for disk in self._open_disks(device)
            }
            for name, disk in disks.items():
                users.setdefault(name, (disk, []))[1].append(resource.id)
        found = []
        for name, (disk, resources) in sorted(users.items()):
            message = f"{name} ({disk.name}) has no rule, but Pacemaker uses it for {format_names(resources)}"
            found.append(finding("resource-disk-unguarded", name, f"{message}: any node can write to it unasked"))
        return found

    def _open_disks(self, device: Device) -> Iterator[Device]:
        """Yield the topmost disks in the stack of a device, if they are open."""
        disks = [self._known[dev].own for dev in (device.dev, *device.below) if dev in self._disks]
        lower = {dev for each in disks for dev in each.below}
        return (each for each in disks if each.dev in self._open and each.dev not in lower)


def _is_exempt(policy: Policy, device: Device) -> bool:
    """Return True if a rule deliberately leaves an unguarded disk open.

    A rule for a type, a place or a program does not count.
    """
    rules = (rule for rule in rules_for_device(policy, device) if match_device(rule, device) is not MatchResult.NO)
    return any(not rule.is_narrow and (rule.match.needs_device or UseKind.MOUNT in rule.on) for rule in rules)


def _is_disk(device: Device, known: Mapping[DevNum, KnownDevice]) -> bool:
    """Return True for a disk, a multipath map, a partition or a DRBD volume.

    Each of these has the same name on all nodes.
    """
    if not device.resources or _is_volume(device):
        return False
    lower = {resource for dev in device.below if dev in known for resource in known[dev].own.resources}
    return device.carrier or not lower.issuperset(device.resources)


def _is_volume(device: Device) -> bool:
    return any(alias.startswith("vg:") for alias in device.aliases)


def _disk_name(disk: Device) -> str:
    other_names = {name for _, name in (*disk.twins, *disk.backing)}
    return str(next((each for each in disk.resources if each.lun not in other_names), disk.resources[0]))
