# SPDX-License-Identifier: GPL-2.0-or-later
"""Two API servers on one etcd, and machines that reach both through relays of their own."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from enforcer.stores.kubernetes.connection.api import ROOT
from tools.chaos.kubernetes.judge import Judge
from tools.chaos.kubernetes.link import Link
from tools.chaos.kubernetes.relay import Relay
from tools.lab import pace
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.kubernetes.node import Node

NAMES = ("node-1", "node-2", "node-3")
TTL_S = 12


class Boot(NamedTuple):
    node: str
    boot_id: str

    def __str__(self) -> str:
        return f"{self.node} (boot {self.boot_id[:8]})"


class Machine:
    """A node whose mounts the judge learns of."""

    def __init__(self, node: Node, relays: list[Relay], judge: Judge) -> None:
        self.node = node
        self.relays = relays
        self._judge = judge

    @property
    def boot(self) -> Boot:
        return Boot(self.node.name, self.node.boot_id)

    def power_on(self) -> None:
        """Boot, and then register, as a kubelet that is ordered after the gate does."""
        self.node.boot(register=False)
        persist(self.node.register)

    def power_off(self) -> None:
        self._judge.goes_off(self.boot)
        self.node.power_off()

    def taint(self, *, tainted: bool = True) -> None:
        persist(lambda: self.node.taint(tainted=tainted))

    def mount(self, disk: int) -> str:
        """Attach and mount. Returns "", or the refusal."""
        boot = self.boot
        self.node.attach(disk)
        if not (refusal := self.node.mount(disk)):
            self._judge.mounted(boot, disk)
        return refusal

    def umount(self, disk: int) -> None:
        """Unmount the disk, if it is mounted."""
        if disk in self._judge.disks_of(self.boot):
            self._judge.unmounts(self.boot, disk)
            self.node.umount(disk)


class Site:
    """``stack`` ends all that it starts. ``machines``: the present one of each name. ``over``: the run is ending."""

    def __init__(self, place: Path, stack: ExitStack) -> None:
        self.judge = Judge()
        self.over = threading.Event()
        self.machines: dict[str, Machine] = {}
        self.relays: list[Relay] = []
        self._place = place
        self._stack = stack
        first = ControlPlane(place / "plane")
        stack.callback(first.stop)
        self.etcd = first.etcd
        self.link = Link(self.etcd.members[0].client_port)  # of the second server
        stack.callback(self.link.close)
        second = first.another_server(self.link.url)
        second.options = ("--feature-gates=ListFromCacheSnapshot=false",)  # as before 1.34, a compaction ends its lists
        stack.callback(second.kill)
        self.servers = first, second

    def start(self) -> None:
        first, second = self.servers
        first.start()
        first.apply_manifest()
        second.start()
        second.wait_for_manifest()
        for name in NAMES:
            self.machines[name] = self.new_machine(name)
            self.machines[name].power_on()

    def new_machine(self, name: str) -> Machine:
        """Make one that is off. Its directory has the name and a number."""
        identity = self.servers[0].kubelet_identity(name)
        relays = [Relay(server, identity) for server in self.servers]
        for relay in relays:
            self._stack.callback(relay.close)
        self.relays += relays
        place = self._place / f"{name}.{len(self.relays) // len(relays)}"
        node = Node(self.servers[0], name, place, ttl_s=TTL_S, endpoints=[relay.url for relay in relays])
        return Machine(self._stack.enter_context(node), relays, self.judge)

    def answered(self, status: int) -> int:
        """Count the answers with this status that the API servers have given to machines."""
        return sum(relay.statuses[status] for relay in self.relays)

    def admin(self, method: str, path: str, body: object = None) -> Any:
        """Send a request while the first server is well. Raises OSError."""
        status, answer = self.servers[0].call(method, path, body)
        if status >= 300:
            raise OSError(f"{method} {path}: {status} {answer}")
        return answer

    def renewals(self, name: str) -> int:
        return int(self.admin("GET", f"{ROOT}/nodesessions/{name}")["spec"].get("beat", 0))


def persist(request: Callable[[], None]) -> None:
    """Repeat a request until the API server has taken it, as Kubernetes' own clients do. Raises TooLate."""
    errors: list[Exception] = []

    def is_done() -> bool:
        try:
            request()
        except (OSError, http.client.HTTPException) as error:
            errors.append(error)
            return False
        return True

    pace.until(120, is_done, lambda: errors[-1], every_s=0.5)
