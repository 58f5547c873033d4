# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks that belong to a group with guarded volumes, and that no rule names.

The volumes keep their leases on such a disk. But nothing keeps a program from writing to the disk itself, and once
another node sees it, the default policy refuses the group's commands. It is only reported: the label of a disk decides
no rule, because whoever can write to the disk can write that label.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.lvm.groups import GroupSnapshot
from enforcer.model.disks.volumes import has_volume_extents


class UnguardedDisks:
    """Reports the unguarded disks of groups.

    It reads no disk, and receives the groups whose maps are compared every few seconds.
    """

    def __init__(self, devices: Devices, policy: CurrentPolicy) -> None:
        self._devices = devices
        self._policy = policy
        self._groups: list[GroupSnapshot] = []

    def on_groups(self, groups: Iterable[GroupSnapshot]) -> None:
        """Replace the groups that have a guarded volume here."""
        self._groups = list({frozenset(snapshot.disks): snapshot for snapshot in groups if snapshot.states}.values())

    def status(self) -> dict[str, object]:
        """Return the section of ``status``."""
        found = (
            []
            if self._devices.other_nodes.alone
            else [each for snapshot in self._groups for each in self._unguarded_in(snapshot)]
        )
        return {"unguarded_group_disks": found} if found else {}

    def _unguarded_in(self, snapshot: GroupSnapshot) -> Iterator[dict[str, str]]:
        group = snapshot.states[0]
        members = [dev for dev, uuid in snapshot.disks.items() if uuid in group.disks]
        unnamed = [known.own for known in map(self._devices.known.get, members) if known and _lacks_rule(known)]
        above = (self._devices.known[upper.dev] for dev in members for upper in self._devices.catalogue.above(dev))
        if unnamed and (rule := next(filter(None, map(self._rule_of_volume, above)), "")):
            for disk in unnamed:
                yield {"group": group.name, "disk": str(disk.resources[0]), "device": disk.name, "rule": rule}

    def _rule_of_volume(self, known: KnownDevice) -> str:
        """Name the rule that guards a volume, unless it says that no other node has its disks."""
        if not known.guarding.guarded or not has_volume_extents(known.device):
            return ""
        rule = self._policy.now.rule(known.guarding.rule)
        return rule.id if rule is not None and rule.multi_attached is not False else ""


def _lacks_rule(disk: KnownDevice) -> bool:
    """Return True if no rule names a disk that could be guarded.

    A rule in mode off is a choice, and no rule can guard a disk of the system.
    """
    return bool(disk.own.resources) and not (disk.guarding.guarded or disk.guarding.rule or disk.device.system)
