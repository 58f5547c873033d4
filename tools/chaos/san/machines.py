# SPDX-License-Identifier: GPL-2.0-or-later
"""The SAN of a chaos run: a volume for each stack, and two spare volumes that take turns behind one number."""

from __future__ import annotations

from collections.abc import Callable

from tools.chaos.san.plan import STACKS
from tools.lab import pace
from tools.lab.machines.vm import Node, Spawned
from tools.lab.san.array import Volume
from tools.lab.san.cluster import San
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.initiator import Initiator
from tools.lab.san.stacks import Stack

PORTALS = (1, 2)  # of both transports: each further path costs udev seconds at every login
SPARE = 9  # LUN number and namespace ID
MIB = 64


class ChaosSan(San):
    """The stacks are made before the machines are saved."""

    keeper = ""  # the default, or the run would not see the kills that a site gets

    def __init__(self, kernel: str, say: Callable[[str], None]) -> None:
        super().__init__(kernel, say=say)
        self.initiators = {node: Initiator(node, quick=True) for node in self.nodes}

    def _first_volumes(self) -> None:
        self.array.forget()
        self.stacks = [
            Stack(layer, self.array.create(f"{layer}{number}", transport, MIB, lun=number + 1))
            for number, (layer, transport) in enumerate(STACKS)
        ]
        self.spares = {
            by: [self.array.create(f"{by}a", by, MIB, lun=SPARE), self.array.create(f"{by}b", by, MIB)]
            for by in (ISCSI, NVME)
        }

    def volumes(self) -> list[Volume]:
        """List the volumes that the nodes should see now."""
        return [*(stack.volume for stack in self.stacks), *(pair[0] for pair in self.spares.values())]

    def start(self, node: Node) -> Spawned:
        """Start the revoker too, as a site does. It promises nothing here, but the keeper watches it."""
        node.spawn("exec /bin/bash /run/start-revoker")
        return super().start(node)

    def _begin(self) -> None:
        super()._begin()
        for stack in self.stacks:
            stack.make(self)

    def _log_in(self, node: Node) -> None:
        self.initiators[node].begin()
        for transport in (ISCSI, NVME):
            self.initiators[node].login(transport, *PORTALS)
        self.wait_for_paths(node)

    def boot(self, node: Node) -> None:
        super().boot(node)
        node.run(" && ".join(stack.activate for stack in self.stacks), check=True)

    def wait_for_paths(self, node: Node, but: Volume | None = None) -> None:
        """Wait until each volume has all of its paths, and udev has done its work. Raises TooLate."""
        initiator, volumes = self.initiators[node], [each for each in self.volumes() if each != but]

        def lacking() -> list[str]:
            live = initiator.paths(ISCSI) | initiator.paths(NVME)
            return [each.name for each in volumes if live.get(initiator.device(each)) != list(PORTALS)]

        pace.until(90, lambda: not lacking(), lambda: f"{node.name} lacks paths of {lacking()}", every_s=1)
        pace.until(120, initiator.settled, f"udev of {node.name} does not settle")
