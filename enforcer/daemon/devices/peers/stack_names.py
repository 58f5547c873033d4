# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe the use of a device by the top of its stack.

Administrators know neither LVM's internal maps nor dm-5.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property

from enforcer.daemon.devices.known import KnownDevice
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import is_volume, map_name, volume_name
from enforcer.stores.conflict_board import DoubleUse


class StackNames:
    """Names uses by the tops of their stacks. It is valid for one snapshot of the devices."""

    def __init__(self, known: Mapping[DevNum, KnownDevice]) -> None:
        self._known = known

    def describe_use(self, device: Device) -> str:
        """Return one clause, which is the same for all layers of a stack."""
        top = self._top(device)
        return f"{volume_name(top) or map_name(top) or top.name} is {top.in_use or 'in use'}"

    def _top(self, device: Device) -> Device:
        """Return the device that explains why this one is busy.

        An idle array or pool keeps its members busy. An idle volume is not the reason why its disk is busy.
        """
        top = device if device.used_by_mount else self._tops.get(device.dev, device)
        return top if top.in_use or volume_name(device) or set(device.resources) <= set(top.resources) else device

    @cached_property
    def _tops(self) -> dict[DevNum, Device]:
        """The top of the stack above each device.

        Of several maps or arrays above a device, take a mounted one, or else the highest.
        """
        upper = [each.device for each in self._known.values() if each.device.name.startswith(("dm-", "md"))]
        upper.sort(key=lambda each: (each.used_by_mount, len(each.below), bool(each.in_use), each.dev))
        return {dev: each for each in upper for dev in each.below}


def group_by_stack(uses: Iterable[DoubleUse]) -> list[list[DoubleUse]]:
    """Group the reports of one use. In each group, disks come before their pool."""
    groups: dict[tuple[object, ...], list[DoubleUse]] = {}
    for use in sorted(uses, key=lambda use: is_pool(use.resource.lun)):
        groups.setdefault((use.node, use.boot_id, use.says, use.holders), []).append(use)
    return list(groups.values())


def disk_of(use: DoubleUse) -> str:
    """Return the resource without the UUID of a volume."""
    return str(
        [whole for whole in use.resource.with_ancestors() if not any(map(is_volume, whole.with_ancestors()))][-1]
    )
