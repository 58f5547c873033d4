# SPDX-License-Identifier: GPL-2.0-or-later
"""The story of ``make run`` on a device of the SAN, with the array's record as the judge."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tools.lab.machines.vm import Node
from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.story import NotAsTold, Story


class SanStory(Story):
    """``device`` is the volume's map or namespace, or lies on it. It has the same name on both nodes."""

    def __init__(self, san: San, say: Callable[[str], None], volume: Volume, device: str = "") -> None:
        super().__init__(san, say)
        self._san, self._volume = san, volume
        self._device = device or san.initiators[self.one].device(volume)

    def part(self, node: Node, number: int = 1) -> str:
        return self._device

    def wholes(self, node: Node) -> list[str]:
        initiator = self._san.initiators[node]
        return [initiator.device(self._volume), *initiator.disks(self._volume)]

    def powered_off(self) -> None:
        if alarms := self._san.alarms():  # those of node-2 would go with it
            raise NotAsTold(f"a daemon has raised an alarm: {alarms}")
        super().powered_off()

    def mark(self) -> int:
        return self._san.array.mark()

    def writes(self, node: Node, since: int) -> Sequence[object]:
        return self._san.array.writes(node=node, since=since)
