# SPDX-License-Identifier: GPL-2.0-or-later
"""A SAN with twelve reserved LUNs, and the steps by which one node takes them from the other."""

from __future__ import annotations

from collections.abc import Sequence

from tools.lab import pace
from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.san.fabric import ISCSI, PORTALS
from tools.lab.san.reserved import ReservedSan
from tools.lab.san.stacks import Layer, Stack

LUNS = 12


class ManyLuns(ReservedSan):
    """Each LUN has three paths, and a filesystem that is made before the machines are saved.

    The methods raise CommandFailed and TooLate.
    """

    def _first_volumes(self) -> None:
        self.array.forget()
        self.stacks = [Stack(Layer.BARE, self.array.create(f"lun{n}", ISCSI, 32, lun=n)) for n in range(LUNS)]

    def _log_in(self, node: Node) -> None:
        initiator = self.initiators[node]
        initiator.begin()
        initiator.login(ISCSI)
        wanted = {stack.whole: list(PORTALS[ISCSI]) for stack in self.stacks}
        pace.until(300, lambda: initiator.paths(ISCSI) == wanted, f"{node.name} lacks paths", every_s=1)
        pace.until(300, initiator.settled, f"udev of {node.name} does not settle", every_s=1)

    def _begin(self) -> None:
        super()._begin()
        for stack in self.stacks:
            self.nodes[0].run(f"mkfs.ext4 -qF -E lazy_itable_init=0,nodiscard {stack.whole}", 120, check=True)
        for stack in self.stacks:
            self.wait_unleased(stack.volume)
        pace.until(300, self.initiators[self.nodes[0]].settled, "udev does not settle", every_s=1)

    def hold(self, stacks: Sequence[Stack]) -> None:
        """Have the first node mount these, and sync a file to each."""
        for stack in stacks:
            write = f"echo {stack.volume.name} >{stack.place}/synced && sync {stack.place}/synced {stack.place}"
            self.nodes[0].run(f"{stack.mount} && {write}", 120, check=True)

    def wait_preemptible(self, stacks: Sequence[Stack]) -> None:
        """Wait until the second node may evict the first from these."""

        def found() -> list[str]:
            return [lease["liveness"] for lease in self.leases(self.nodes[1])]

        pace.until(self.ttl_s + 60, lambda: found() == ["preemptible"] * len(stacks), lambda: f"{found()}", every_s=1)

    def mount_together(self, stacks: Sequence[Stack]) -> None:
        """Have the second node begin all mounts at once, and try each once."""
        self.nodes[1].run(f"mkdir -p {' '.join(stack.place for stack in stacks)}", check=True)
        self.together([f"mount -t ext4 {stack.device} {stack.place}" for stack in stacks])

    def together(self, commands: Sequence[str]) -> None:
        """Have the second node begin these at once. Raises TooLate if only deadlines have refused some."""
        two = self.nodes[1]
        done = two.run(" ".join(f"{command} || echo failed &" for command in commands) + " wait", 120, check=True)
        if done.out:
            reasons = [record["reason"] for record in self.records(two) if record.get("effect") == "refuse"]
            late = reasons and all(reason.startswith("no answer within") for reason in reasons)
            raise (pace.TooLate if late else CommandFailed)("\n".join([done.err, *reasons]))

    def check_synced(self, stacks: Sequence[Stack]) -> None:
        """Check that the second node finds what the first has synced."""
        found = self.nodes[1].run(f"cat {' '.join(f'{stack.place}/synced' for stack in stacks)}").out.split()
        if found != [stack.volume.name for stack in stacks]:
            raise CommandFailed(f"synced data is lost: only {found} is there")
