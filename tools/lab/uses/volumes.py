# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume group on two LUNs that all nodes of a lab see, and what the storage's log says of its volumes."""

from __future__ import annotations

from typing import Any

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.disk import Request, SharedDisk
from tools.lab.machines.vm import Node, Result
from tools.lab.story import NotAsTold, RefusedOrLate, Story
from tools.lab.uses import lvm

METADATA = range(1 << 20)  # bytes of each disk
POLICY = """
[[rule]]
id    = "volumes"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = { device = ["wwn-0x5000c5*"] }
"""
NO_STORE = ("store", None)  # source and holder in a record, if the store has not answered
Place = tuple[str, range]  # name of a disk, and bytes of it
Marks = dict[str, int]


class Group:
    """Its extents have 1 MiB. Commands know its disks as $A and $B."""

    def __init__(self, cluster: Cluster, name: str = "vg") -> None:
        self.cluster, self.name, self.disks = cluster, name, (cluster.xfs, cluster.ext4)
        self._story = Story(cluster, print)
        self._prefix: dict[str, str] = {}
        self._numbers: dict[str, dict[str, SharedDisk]] = {}

    def furnish(self, node: Node) -> None:
        """After each boot."""
        lvm.configure(node)
        self.load_policy(node, POLICY)
        a, b = (node.device(disk) for disk in self.disks)
        self._prefix[node.name] = f"{lvm.ENV} A={a} B={b}; "
        numbers = self.works(node, f"modprobe -a dm_mirror dm_snapshot; cat /sys/block/{{{a[5:]},{b[5:]}}}/dev")
        self._numbers[node.name] = dict(zip(numbers.split(), self.disks, strict=True))

    def load_policy(self, node: Node, policy: str) -> None:
        node.put("/run/policy.d/10-san.toml", policy)
        if "generation" not in (said := self.cluster.ask(node, "policy-reload")):
            raise NotAsTold(str(said))

    def boot(self, node: Node) -> None:
        """A node that was switched off comes back."""
        node.start()
        self.cluster.ready(node, daemon=self.cluster.furnish(node))
        self.furnish(node)

    def shell(self, node: Node, command: str) -> str:
        return self._prefix[node.name] + command

    def run(self, node: Node, command: str, timeout_s: float = 120) -> Result:
        return node.run(self.shell(node, command), timeout_s)

    def works(self, node: Node, command: str, timeout_s: float = 120) -> str:
        """Its output. Raises NotAsTold."""
        return self._story.works(node, self.shell(node, command), timeout_s).out

    def refused(self, node: Node, command: str) -> str:
        """Reason and remedy of the first refusal that makes the command fail.

        Raises NotAsTold, which is RefusedOrLate if it was refused only for want of an answer.
        """
        since_ns = self.cluster.now_ns(node)
        done, limit = self.run(node, command), pace.Limit(5)
        while not done.ok and not limit.over():
            for record in self.cluster.new_records(node, since_ns):
                if record["effect"] != "refuse":
                    continue
                if record["source"] in ("deadline", "fail-mode") or (record["source"], record["holder"]) == NO_STORE:
                    raise RefusedOrLate(f"{node.name}: {command}: {record['reason']}")
                return f"{record['reason']}: {record['remedy']}"
        raise NotAsTold(f"{node.name}: {command} was not refused: {done}")

    def make(self, *names: str, mib: int = 8) -> None:
        """Volumes with an empty filesystem, on the first disk. They are active on all nodes, and nobody has a lease."""
        first, *others = self.cluster.nodes
        for name in names:
            self.works(
                first, f"lvcreate -qy -L {mib}M -n {name} {self.name} $A && mkfs.ext4 -qF /dev/{self.name}/{name}"
            )
        for node in others:
            self.works(node, f"vgchange -qay {self.name}")
        self.wait_free()

    def leases(self, node: Node | None = None) -> list[dict[str, Any]]:
        """All that the store has."""
        return self.cluster.leases(node or self.cluster.nodes[0])

    def wait_free(self) -> None:
        pace.until(30, lambda: not self.leases(), "leases are left")

    def places(self, node: Node, table: str) -> list[Place]:
        """Where the linear targets of a table lie, as ``dmsetup table`` prints it on that node."""
        found = []
        for words in (line.split()[-4:] for line in table.splitlines()):
            if words[1:2] == ["linear"] and (disk := self._numbers[node.name].get(words[2])):
                found.append((disk.name, range(int(words[3]) * 512, (int(words[3]) + int(words[0])) * 512)))
        return found

    def places_of(self, node: Node, volume: str) -> list[Place]:
        return self.places(node, self.works(node, f"dmsetup table {self.name}-{volume}"))

    def marks(self) -> Marks:
        return {disk.name: disk.mark() for disk in self.disks}

    def writes(self, node: Node, since: Marks) -> list[tuple[str, Request]]:
        """All of the node's, with the names of their disks."""
        return [(disk.name, each) for disk in self.disks for each in disk.writes_of(node, since=since[disk.name])]

    def data_writes(self, node: Node, since: Marks) -> list[tuple[str, Request]]:
        """Those that are not LVM's metadata."""
        return [(disk, each) for disk, each in self.writes(node, since) if each.offset + each.count > METADATA.stop]


def touches(write: tuple[str, Request], places: list[Place]) -> bool:
    disk, each = write
    return any(disk == name and each.offset < at.stop and at.start < each.offset + each.count for name, at in places)


def volume_group(cluster: Cluster, name: str = "vg") -> Group:
    """Make an empty group. Whoever needs the lab's filesystems afterwards must call ``cluster.anew``."""
    group = Group(cluster, name)
    for node in cluster.nodes:
        group.furnish(node)
    group.works(cluster.nodes[0], f"wipefs -qa $A $B && vgcreate -qy -s 1M {name} $A $B")
    group.wait_free()
    return group
