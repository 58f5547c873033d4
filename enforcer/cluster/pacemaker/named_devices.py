# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the devices of this node that Pacemaker's resources name. No I/O.

A standby lacks the volumes and maps that a resource creates. The devices below them stand for these.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from enforcer.model.disks.resource import Device, DevNum

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

_PART = "((?:[^-/]|--)+)"  # device-mapper's name doubles each hyphen of LVM's names
_MAP = re.compile(f"/dev/(?:mapper/|disk/by-id/dm-name-){_PART}-{_PART}")
_LINK = re.compile("/dev/(?!mapper/|md/)([^/]+)/([^/]+)")


def volume_at(path: str) -> tuple[str, str]:
    """Return the group and the volume that LVM would give this path, or two empty names."""
    if found := _MAP.fullmatch(path):
        return found[1].replace("--", "-"), found[2].replace("--", "-")
    return (found[1], found[2]) if (found := _LINK.fullmatch(path)) else ("", "")


def needs_labels(resources: Iterable[ManagedResource], found: Container[str]) -> bool:
    """Return True if a resource names a volume group, or may name a volume that was not found."""
    return any(x.volume_groups or any(volume_at(y)[0] for y in x.devices if y not in found) for x in resources)


class NamedDevices:
    """The devices of this node that Pacemaker's resources name.

    ``found``: the device at each path that exists here. ``labels``: "vg:NAME" for each physical volume.
    """

    def __init__(
        self,
        resources: Sequence[ManagedResource],
        devices: Iterable[Device],
        found: Mapping[str, Device],
        labels: Mapping[DevNum, str],
    ) -> None:
        self.resources = resources
        self.found = found
        self.devices = [replace(x, aliases=(*x.aliases, labels[x.dev])) if labels.get(x.dev) else x for x in devices]
        self._members: dict[str, list[Device]] = {}
        for member in self.devices:
            for alias in (each for each in member.aliases if each.startswith("vg:")):
                self._members.setdefault(alias.removeprefix("vg:"), []).append(member)

    def of_resource(self, resource: ManagedResource) -> list[Device]:
        """List all devices that a resource names."""
        by_path = (device for path in resource.devices for device in self.at_path(path))
        by_group = (device for name in resource.volume_groups for device in self.of_group(name))
        return [*{device.dev: device for device in (*by_path, *by_group)}.values()]

    def of_group(self, name: str) -> list[Device]:
        """List the physical volumes of a group, and its active logical ones."""
        return self._members.get(name, [])

    def at_path(self, path: str) -> list[Device]:
        """List the device at a path, or those that it would be made of."""
        sources = [source for each in self.resources if each.creates(path) for source in each.consumed]
        return self._local_devices(path) or [device for source in sources for device in self._local_devices(source)]

    def _local_devices(self, path: str) -> list[Device]:
        return [self.found[path]] if path in self.found else self.of_group(volume_at(path)[0])
