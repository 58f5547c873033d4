# SPDX-License-Identifier: GPL-2.0-or-later
"""Two nodes that enforce, and whose only shared disks are those of the array."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.kernels import newest
from tools.lab.lab import Lab
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.network import Network
from tools.lab.machines.vm import Node
from tools.lab.san import array, fabric
from tools.lab.san.array import Array, Volume
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.initiator import Initiator

POLICY = """
[defaults]
deadline = "15s"

[[rule]]
id    = "san"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = { device = ["wwn-0x6001405*", "nvme-uuid.5a4d45c1*"] }
"""


def add_array(lab: Lab, nodes: Sequence[Node]) -> Array:
    """Add the array to a lab that has not started, and cable two nodes to it."""
    workdir, cards = lab.workdir, []
    for number, node in zip(fabric.NODES, nodes, strict=True):  # a cable each: no node is the other's hub
        ours, theirs = workdir / f"san{number}", workdir / f"array{number}"
        address, mac = f"{fabric.node_address(number)}/24", f"52:54:00:5a:00:{number:02x}"
        node.networks += (Network("san", address, mac, cables=((ours, theirs),)),)
        address, mac = f"{fabric.node_address(100 + number)}/32", f"52:54:00:5a:01:{number:02x}"
        cards.append(Network(f"san{number}", address, mac, cables=((theirs, ours),)))
    disks = (array.pool(),)
    machine = Node("array", newest(array.KERNEL), workdir / "array.initramfs", workdir, disks, tuple(cards), 512)
    lab.disks += disks
    lab.nodes.insert(0, machine)
    return Array(machine)


class San(Cluster):
    """Both nodes are logged in to all portals, and see two empty volumes: ``lun`` on iSCSI, ``namespace`` on NVMe."""

    lost = "[lost]\n"

    def __init__(
        self,
        kernel: str = "6.12",
        *,
        store: str = "etcd",
        policy: str = POLICY,
        ttl_s: int = 20,
        say: Callable[[str], None] | None = None,
        save: bool = True,
    ) -> None:
        super().__init__(kernel, store=store, policy=policy, ttl_s=ttl_s, say=say, save=save)
        self.array = add_array(self.lab, self.nodes)
        self.initiators = {node: Initiator(node) for node in self.nodes}
        self._first_volumes()

    def _disks(self) -> list[SharedDisk]:
        return []

    def _first_volumes(self) -> None:
        self.array.forget()
        self.lun = self.array.create("lun", ISCSI, 128, lun=0)
        self.namespace = self.array.create("namespace", NVME, 128, lun=1)

    def _begin(self) -> None:
        with ThreadPoolExecutor() as pool:
            serving = pool.submit(self.array.begin)
            super()._begin()
            serving.result()
            list(pool.map(self._log_in, self.nodes))
        self.lab.say("both nodes are logged in to the array")

    def _log_in(self, node: Node) -> None:
        self.initiators[node].begin()
        for volume in (self.lun, self.namespace):
            self.initiators[node].login(volume.transport)
            self.initiators[node].wait_for(volume)

    def switch_off(self) -> None:
        super().switch_off()
        self._first_volumes()

    def boot(self, node: Node) -> None:
        """Switch a node on again. As on a real one, its daemons are ready before it logs in."""
        node.start()
        self.ready(node, daemon=self.furnish(node))
        self._log_in(node)

    def leases_on(self, volume: Volume) -> dict[str, Any]:
        """The records of the store for a volume and its parts, by their keys."""
        assert self.lab.etcd is not None
        return dict(self.lab.etcd.records(f"/enforcer/lab/res/{volume.lun}/"))

    def wait_unleased(self, volume: Volume, timeout_s: float = 30) -> None:
        """Wait until the store has no lease on a volume. Raises TooLate."""

        def kept() -> str:
            reasons = [self.ask(node, "status").get("kept") for node in self.nodes if node.alive]
            return f"{volume.name} is still leased: {list(self.leases_on(volume))}, kept: {reasons}"

        pace.until(timeout_s, lambda: not self.leases_on(volume), kept)

    def state_of(self, node: Node, device: str) -> dict[str, Any]:
        return super().state_of(node, _kernel_name(node, device))

    def wait_free(
        self, node: Node, device: str, timeout_s: float = 30, states: Sequence[str] = ("free", "elsewhere")
    ) -> None:
        super().wait_free(node, _kernel_name(node, device), timeout_s, states)


def _kernel_name(node: Node, device: str) -> str:
    """Go by the device number: a name in /dev/mapper may be a link or a node of its own."""
    return node.run(f"basename $(realpath -e /sys/dev/block/$(stat -Lc %Hr:%Lr {device}))", check=True).out.strip()
