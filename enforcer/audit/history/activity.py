# SPDX-License-Identifier: GPL-2.0-or-later
"""Collect the mounts, the fencings, and the commands that changed protection, which a timeline lists."""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from enforcer.audit.history.fencings import FENCED, FencingCollector
from enforcer.audit.history.notes import note_keys
from enforcer.audit.history.scan import LATEST_S, format_seconds
from enforcer.audit.read.line import Line
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume


class LoggedMount(NamedTuple):
    """A mount in the log. ``found`` is true if it was mounted earlier, and no daemon was asked."""

    time: str
    node: str
    device: str
    target: str
    resources: tuple[str, ...]
    found: bool


class LoggedCommand(NamedTuple):
    time: str
    node: str
    user: str
    kind: str
    text: str


class ActivityCollector:
    """Collects mounts, fencings and commands between two times, in seconds since 1970, or 0 for no limit."""

    def __init__(self, since_s: float, until_s: float) -> None:
        self._since, self._until = format_seconds(since_s), format_seconds(until_s or LATEST_S)
        self._mounts: dict[tuple[str, str, tuple[str, ...]], Line] = {}
        self.commands: list[LoggedCommand] = []
        self.fencings = FencingCollector()

    def add(self, lines: list[Line]) -> None:
        for line in lines:
            if not self._since <= line.time <= self._until:
                continue
            if line.kind == FENCED:
                self.fencings.add(line)
            if line.target and line.kind in ("mount", "mounted") and line.effect != "refuse":
                if resources := line.device.resources if line.device else line.resources:
                    self._mounts[line.node, line.target, resources] = line
            elif not line.effect and (user := note_keys(line).user):
                self.commands.append(LoggedCommand(line.time, line.node, user, line.kind, line.reason))

    def volume_names(self) -> dict[str, str]:
        """Map the resources of each mounted volume to its name, including LVM's internal volumes."""
        return {
            str(whole): name
            for (_, _, resources), line in self._mounts.items()
            if (name := line.source_path.removeprefix("/dev/").removeprefix("mapper/"))
            for resource in resources
            for whole in filter(is_volume, ResourceId.parse(resource).with_ancestors())
        }

    def mounts(self, luns: Container[str]) -> list[LoggedMount]:
        """List the last mount of each node at each place, oldest first."""
        return sorted(
            LoggedMount(
                line.time, node, line.source_path, target, resources, not (line.effect or note_keys(line).event)
            )
            for (node, target, resources), line in self._mounts.items()
            if any(each.partition("/")[0] in luns for each in resources)
        )
