# SPDX-License-Identifier: GPL-2.0-or-later
"""The names by which an administrator knows the resources in the answer of ``who``.

A kernel name such as sdb means another disk on the next node. So a disk without a better name keeps that of its lease,
which is the same everywhere, and mostly a link in /dev/disk/by-id.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import CHANGE, is_change, is_volume, parent_resource
from enforcer.util.json_fields import mapping, mappings, text, texts

# LVM reserves these endings for the hidden parts of a volume (lvm(8), "valid names").
_HIDDEN_PART = re.compile(r"(?:_(?:[tcv]data|[tci]meta|w?corig|iorig|mlog|(?:rimage|rmeta|mimage)_\d+))+$")
_GIVEN = ("given-", "content-")


def visible_volume(name: str) -> str:
    """Return the volume that ``lvs`` lists for GROUP/VOLUME, which may be a hidden part of it."""
    return _HIDDEN_PART.sub("", name)


def _alias(device: Mapping[str, object], kind: str) -> str:
    return next((each.removeprefix(kind) for each in texts(device, "aliases") if each.startswith(kind)), "")


class DiskNames:
    """Names resources by this node's devices, and by the facts of the leases."""

    def __init__(self, who: Mapping[str, object]) -> None:
        self._volumes: dict[str, str] = {}  # by lv-UUID
        self._groups: dict[ResourceId, str] = {}  # by a disk of the group
        self._maps: dict[str, str] = {}  # by LUN
        self._given: dict[str, str] = {}  # by the name that the hardware has for the same LUN
        # A thin volume has all resources of its pool, so those with the fewest come first.
        for device in sorted(mappings(who, "devices"), key=lambda each: len(texts(each, "resources"))):
            resources = [*map(ResourceId.parse, texts(device, "resources"))]
            for resource in resources:
                self._note_volume(resource, _alias(device, "lv:"))
            if device.get("multipath") is True and (name := _alias(device, "dm:")):
                self._maps |= {resource.lun: name for resource in resources if not resource.path}
            if len(resources) == 2 and not text(device, "name").startswith(("dm-", "md", "bcache")):
                given, other = sorted((each.lun for each in resources), key=lambda lun: not lun.startswith(_GIVEN))
                self._given |= {other: given} if given.startswith(_GIVEN) else {}
        for lease in mappings(who, "leases"):
            self._note_volume(ResourceId.parse(text(lease, "resource")), text(mapping(lease, "facts"), "volume"))

    def _note_volume(self, resource: ResourceId, name: str) -> None:
        if name and is_volume(resource):
            self._volumes.setdefault(resource.path[-1], visible_volume(name))
            self._groups.setdefault(parent_resource(resource), name.partition("/")[0])

    def volume(self, resource: ResourceId) -> str:
        """Return GROUP/VOLUME, or "" if the resource is no volume or its name is unknown."""
        return self._volumes.get(resource.path[-1], "") if resource.path else ""

    def preferred(self, resource: ResourceId) -> ResourceId:
        """Return the resource under the name that its LUN was given, if any."""
        return ResourceId(self._given.get(resource.lun, resource.lun), resource.path)

    def of(self, resource: ResourceId) -> str:
        """Return the best name of a resource. What LVM holds during a change has the name of the group."""
        if is_change(resource):
            disk = parent_resource(parent_resource(resource) if resource.path[-1] == CHANGE else resource)
            return f"vg:{self._groups[disk]}" if disk in self._groups else self.of(disk)
        lun = self.preferred(resource).lun
        lun = lun if lun.startswith("given-") else self._maps.get(lun, lun)
        return self.volume(resource) or "/".join((lun, *resource.path))

    def of_device(self, device: Mapping[str, object]) -> str:
        """Return the best name of one of this node's devices."""
        resources = [*map(ResourceId.parse, texts(device, "resources"))]
        if volume := _alias(device, "lv:"):
            return visible_volume(volume)
        if len(names := {self.of(each) for each in resources}) == 1 and not text(device, "unidentified"):
            return names.pop()
        return _alias(device, "dm:") or text(device, "name")
