# SPDX-License-Identifier: GPL-2.0-or-later
"""Collects what a timeline lists beside its lanes: the mounts, and the commands that changed protection."""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from enforcer.audit.history.notes import keys_of
from enforcer.audit.history.scan import LATEST_S, written
from enforcer.audit.read.line import Line
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume


class Mount(NamedTuple):
    """``found``: it was mounted earlier, and no daemon was asked."""

    time: str
    node: str
    device: str
    target: str
    resources: tuple[str, ...]
    found: bool


class Command(NamedTuple):
    time: str
    node: str
    user: str
    kind: str
    text: str


class Doings:
    """Keeps those between two moments. These are seconds since 1970, or 0 for no limit."""

    def __init__(self, since_s: float, until_s: float) -> None:
        self._since, self._until = written(since_s), written(until_s or LATEST_S)
        self._mounts: dict[tuple[str, str, tuple[str, ...]], Line] = {}
        self.commands: list[Command] = []

    def take(self, lines: list[Line]) -> None:
        for line in lines:
            if not self._since <= line.time <= self._until:
                continue
            if line.target and line.kind in ("mount", "mounted") and line.effect != "refuse":
                if resources := line.device.resources if line.device else line.resources:
                    self._mounts[line.node, line.target, resources] = line
            elif not line.effect and (user := keys_of(line).user):
                self.commands.append(Command(line.time, line.node, user, line.kind, line.reason))

    def volume_names(self) -> dict[str, str]:
        """Name the resources of each mounted volume after it, also those of LVM's internal volumes below it."""
        return {
            str(whole): name
            for (_, _, resources), line in self._mounts.items()
            if (name := line.source_path.removeprefix("/dev/").removeprefix("mapper/"))
            for resource in resources
            for whole in filter(is_volume, ResourceId.parse(resource).wholes())
        }

    def mounts(self, luns: Container[str]) -> list[Mount]:
        """List the last mount of each node at each place, oldest first."""
        return sorted(
            Mount(line.time, node, line.source_path, target, resources, not (line.effect or keys_of(line).event))
            for (node, target, resources), line in self._mounts.items()
            if any(each.partition("/")[0] in luns for each in resources)
        )
