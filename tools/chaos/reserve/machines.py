# SPDX-License-Identifier: GPL-2.0-or-later
"""The SAN of a run with reservations: a volume for each stack, and a second logical volume in each group."""

from __future__ import annotations

from tools.chaos.reserve.judge import Part
from tools.chaos.reserve.plan import STACKS
from tools.chaos.san.machines import MIB, ChaosSan
from tools.lab.san.record import SECTOR
from tools.lab.san.reserved import ReservedSan
from tools.lab.san.stacks import Layer, Stack


class Side(Stack):
    """The second logical volume of a group."""

    @property
    def device(self) -> str:
        return f"/dev/{self.volume.name}/side"

    @property
    def place(self) -> str:
        return f"/run/san/{self.volume.name}-side"


class ReservedChaosSan(ChaosSan, ReservedSan):
    """The stacks are made before the machines are saved."""

    def _first_volumes(self) -> None:
        self.array.forget()
        self.stacks = [  # of twice the size, because a group has a second logical volume here
            Stack(layer, self.array.create(f"{layer}{number}", transport, 2 * MIB, lun=number + 1))
            for number, (layer, transport) in enumerate(STACKS)
        ]
        self.sides = {stack: Side(stack.layer, stack.volume) for stack in self.stacks if stack.layer is Layer.VOLUME}
        self.spares = {}

    def _begin(self) -> None:
        super()._begin()
        one, two = self.nodes
        for side in self.sides.values():
            mkfs = f"mkfs.ext4 -qF -E lazy_itable_init=0 {side.device}"
            one.run(f"lvcreate -qy -L 16M -n side {side.volume.name} && {mkfs} && udevadm settle", 120, check=True)
            self.wait_unleased(side.volume)
            two.run(side.activate, check=True)

    def parts(self) -> list[Part]:
        """Read from a node's maps where the logical volumes lie. Raises CommandFailed."""
        found = []
        for stack in (*self.sides, *self.sides.values()):
            ask = f"dmsetup table {stack.device} && dmsetup info -c --noheadings -o uuid {stack.device}"
            _, count, _, _, first, uuid = self.nodes[0].run(ask, check=True).out.split()
            at = range(int(first) * SECTOR, (int(first) + int(count)) * SECTOR)
            found.append(Part(stack.volume.lun, uuid[-32:], at))
        return found
