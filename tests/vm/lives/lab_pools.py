# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the cases about md arrays and ZFS pools have in common."""

from __future__ import annotations

import contextlib
import string
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from lab_luns import luns

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.story import RefusedOrLate

_NO_POOL_LEASE = """[[rule]]
id    = "snapshots"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = {masks} }}
pool_lease = false
"""


class Scene:
    """Two nodes and some LUNs. Commands know these as ``$A``, ``$B`` and so on, and ``$M`` as an empty directory."""

    def __init__(self, cluster, disks, device=lambda node, disk: node.device(disk)):
        self.cluster = cluster
        self.one, self.two = cluster.nodes
        self.disks = dict(zip(string.ascii_uppercase, disks, strict=False))
        self.names = {node: {k: device(node, disk) for k, disk in self.disks.items()} for node in cluster.nodes}
        self.preamble = ""  # runs before each command
        self.since_ns = {node: cluster.now_ns(node) for node in cluster.nodes}
        self.on_both(lambda node: node.run("mkdir -p /run/pool", check=True))

    def run(self, node, command):
        names = " ".join(f"{letter}={device}" for letter, device in self.names[node].items())
        script = f"exec 2>&1; export MDADM_NO_UDEV=1 {names} M=/run/pool\n{self.preamble}\nset -e\n{command}"
        return node.run(script, 150)

    def works(self, node, command):
        done = self.run(node, command)
        if not done.ok:
            raise RefusedOrLate(f"{node.name}: {command}: exit {done.rc}: {done.out}\n{self.refusals(node)[-4:]}")
        return done.out

    def refused(self, node, command):
        """Run a command that must fail, and return the reasons of its refusals."""
        since_ns = self.cluster.now_ns(node)
        done = self.run(node, command)
        assert not done.ok and not done.timed_out, f"{node.name}: {command}: {done.out}"
        return pace.until(10, lambda: self.refusals(node, since_ns), f"no refusal of {command}: {done.out}")

    def refusals(self, node, since_ns=0):
        records = self.cluster.new_records(node, since_ns, least=0)
        return [each["reason"] for each in records if each["effect"] == "refuse"]

    def on_both(self, work):
        with ThreadPoolExecutor() as threads:
            return dict(zip(self.cluster.nodes, threads.map(work, self.cluster.nodes), strict=True))

    def start(self, node):
        self.cluster.ready(node, daemon=self.cluster.start_daemon(node))

    def restart(self, node):
        self.cluster.stop_daemon(node)
        self.start(node)

    def hold(self, node, letter):
        """Start a program that has a disk open for writing, and return it."""
        tool = node.spawn(f"exec 9<>{self.names[node][letter]}; exec sleep 600")
        pace.until(30, lambda: node.run(f"test -b /proc/{tool.pid}/fd/9").ok, f"{node.name} cannot open {letter}")
        return tool

    def leases(self):
        """Each lease by the letter of its disk, or as "pool"."""
        alive = next(node for node in reversed(self.cluster.nodes) if node.alive)
        letters = {f"{disk.wwn:016x}": letter for letter, disk in self.disks.items()}
        return {
            next((letters[wwn] for wwn in letters if wwn in lease["resource"]), "pool"): lease
            for lease in self.cluster.leases(alive)
        }

    def holders(self):
        return {name: lease["holder"]["node"].replace("-", "") for name, lease in self.leases().items()}

    def wait_holders(self, node=None, names=()):
        """Wait until a node has exactly these leases, and nobody has another."""
        wanted = dict.fromkeys(names, node.name) if node else {}
        pace.until(30, lambda: self.holders() == wanted, self.holders)

    def mark(self):
        return {letter: disk.mark() for letter, disk in self.disks.items()}

    def writers(self, marks):
        """The nodes that have written since the marks, by the storage's own log."""
        nodes = self.cluster.nodes
        return {node for node in nodes for k, mark in marks.items() if self.disks[k].writes_of(node, since=mark)}

    def switch_off_pool_lease(self, node, letters):
        masks = [f"wwn-0x{self.disks[letter].wwn:016x}*" for letter in letters]
        node.put("/run/policy.d/05-snapshots.toml", _NO_POOL_LEASE.format(masks=masks))
        assert "generation" in self.cluster.ask(node, "policy-reload")

    def explained(self, node):
        """The words of ``enforcer explain last``, in one line."""
        return " ".join(self.run(node, self.cluster.cli("explain last")).out.split())

    def on_terminal(self, node, command):
        """Run a command on a terminal of its own, and return what that shows."""
        return self.run(node, f"script -qec '{command}' /dev/null </dev/null").out


@contextlib.contextmanager
def scene(cluster: Cluster, count: int, mib: int, *, local: bool = False) -> Iterator[Scene]:
    with luns(cluster, count, mib, local=local) as disks:
        yield Scene(cluster, disks, lambda node, disk: node.device(disk) if disk in node.disks else "")
