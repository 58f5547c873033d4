# SPDX-License-Identifier: GPL-2.0-or-later
"""A lab of one node whose emulator counts instructions, and a meter for the work that is done there.

With ``-icount shift=0`` (qemu(1)) an instruction takes a nanosecond of the guest's clock. So the CPU time of a process
is its number of instructions, and the load of the host hardly changes a figure. The counts leave out what etcd does,
and all waiting for disks and the network.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from tools.bench import peer
from tools.bench.path_length import COUNTING
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node, Spawned

LONG_S = 900  # a guest that counts is slow, and its own clock does not show it
# This is the clock of clock_getcpuclockid(3). Unlike schedstat, it includes the threads that have ended.
_USED = "import time; result = {name: time.clock_gettime_ns(~pid << 3 | 2) for name, pid in pids.items()}"
_PATTERNS = {
    "enforcerd": "[e]nforcer.daemon.main",
    "enforcer-keeper": "[e]nforcer.keeper.main",
    "enforcer-revoker": "[e]nforcer.revoker.main",
    "enforcer-anchor": "^enforcer-anchor",
}


class CountingLab(Cluster):
    """One node with its daemons, and a disk ``shared`` for a volume group."""

    def __init__(self, series: str) -> None:
        self.shared = peer.disk()
        super().__init__(series, nodes=1, members=1, ttl_s=600, disks=[self.shared], save=False)
        self.nodes[0].qemu += ("-icount", "shift=0")
        self.nodes[0].grace_s = LONG_S

    def _boot(self) -> None:
        self.nodes[0].accel = COUNTING
        super()._boot()

    def ready(self, node: Node, timeout_s: float = LONG_S, daemon: Spawned | None = None) -> float:
        return super().ready(node, timeout_s, daemon)


@dataclass(frozen=True, slots=True)
class Count:
    """Millions of instructions: of the whole guest, and the shares of our processes."""

    whole: float
    shares: Mapping[str, float]

    def __sub__(self, other: Count) -> Count:
        return Count(self.whole - other.whole, {name: own - other.shares[name] for name, own in self.shares.items()})

    def __str__(self) -> str:
        parts = {**self.shares, "all else": self.whole - sum(self.shares.values())}
        return ", ".join(f"{name} {millions:,.2f} M" for name, millions in parts.items() if millions >= 0.005)


def processes(node: Node) -> dict[str, int]:
    """Find those of our processes that run, by name."""
    found = {name: node.run(f"pgrep -of '{pattern}'").out for name, pattern in _PATTERNS.items()}
    return {name: int(pid) for name, pid in found.items() if pid}


class Meter:
    """Counts on a node of a :class:`CountingLab`, as long as none of our processes starts or ends."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pids = processes(node)

    def count(self, work: Callable[[], object]) -> Count:
        """Count all that the guest does during ``work``. Raises GuestError if one of our processes has ended."""
        used_before = self._used()
        before = self._instructions()
        work()
        whole = self._instructions() - before
        return Count(whole / 1e6, {name: (ns - used_before[name]) / 1e6 for name, ns in self._used().items()})

    def _instructions(self) -> int:
        return int(self._node.qmp("query-replay")["icount"])

    def _used(self) -> dict[str, int]:
        return dict(self._node.py(_USED, pids=self._pids))
