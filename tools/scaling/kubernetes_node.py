# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of a made-up fleet on Kubernetes: its kubelet's identity and Node object, its keeper and its daemon."""

from __future__ import annotations

import hashlib
import math
from pathlib import Path

from enforcer.model.lease import Granted, Holder
from enforcer.policy.rules import RuleMode
from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.http.http1 import HttpConnection
from enforcer.stores.kubernetes.connection.api import Json, KubernetesApi
from enforcer.stores.kubernetes.session import KubernetesSession
from enforcer.stores.kubernetes.store import KubernetesStore
from enforcer.util.clock import boot_ns
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.rig import many_luns
from tools.scaling.fleet_node import WITHIN_S, Node, Site, daemon_of
from tools.scaling.traffic import Traffic

VOLUMES = 5  # that each node alone sees, and holds
COMMON = 0  # the number of the LUN that all nodes see
TTL_S = 7200  # one process plays all nodes, and a node that has not renewed for half of this sweeps in every round
IMAGES = 50  # a kubelet lists at most so many in its Node (nodeStatusMaxImages)


class CountingApi(KubernetesApi):
    """The product's client. It counts its requests, and the bytes of their bodies in both ways."""

    traffic = Traffic(0, 0)

    async def _ask_any(self, method: str, path: str, payload: bytes) -> tuple[int, bytes]:
        status, raw = await super()._ask_any(method, path, payload)
        self.traffic = Traffic(self.traffic.requests + 1, self.traffic.bytes + len(payload) + len(raw))
        return status, raw

    def _take_idle(self, epoch: object) -> HttpConnection | None:
        """A real node asks often enough to keep its connection. Here its next turn may come later."""
        self._idle = [(line, math.inf) for line, _ in self._idle]
        return super()._take_idle(epoch)


class KubernetesNode(Node):
    """It does nothing by the clock. ``place`` gets a directory with its disks and files.

    In a ``roll_out``, every fourth node is in mode audit, and as many have no state.
    """

    store: KubernetesStore

    def __init__(self, plane: ControlPlane, number: int, place: Path, *, roll_out: bool = False) -> None:
        name = f"node-{number:04}"
        root, pem, first = place / name, str(plane.kubelet_identity(name)), 1 + number * (VOLUMES + 1)
        many_luns.make(root, VOLUMES + 1, mounted=0, named=[*range(first, first + VOLUMES), COMMON])
        self.spare = many_luns.name(first + VOLUMES)  # a LUN that nobody holds
        access = StoreSettings(
            StoreKind.KUBERNETES, endpoints=(plane.url,), ca=str(plane.ca), cert=pem, key=pem, ttl_s=TTL_S
        )
        self.holder, self.client = Holder(name, name.rjust(36, "0"), name.rjust(32, "0")), CountingApi(access)
        self.session = KubernetesSession(self.client, access, self.holder, root / "run", root / "state")
        self.store = KubernetesStore(
            self.client, self.holder, access.deadlines(), root / "run", lambda: self.session.facts
        )
        self.store.readiness.join_s = 0  # nobody restores this store
        kind = number % 4 if roll_out else 0
        mode = RuleMode.AUDIT if kind == 2 else RuleMode.ENFORCE
        self._daemon = daemon_of(self, Site(access.endpoints, access.cluster, root), mode, has_state=kind != 3)

    async def join(self) -> None:
        """Register, open the session, publish the disks, and lease the own volumes."""
        await self.client.send("POST", "/api/v1/nodes", _node_object(self.holder))
        await self.session.open()
        await self.round()
        for request, dev in enumerate(many_luns.numbers(VOLUMES), 1):
            device = self._daemon.devices.known[dev].device
            granted = await self._daemon.leases.acquire(device, request, {"fstype": "ext4"}, budget_s=WITHIN_S)
            assert isinstance(granted, Granted), granted

    async def renew(self) -> None:
        await self.session.renew(budget_s=WITHIN_S)

    def stop_telling(self) -> None:
        """Do as if the time had passed for which it tells others of its stances."""
        self.store._neighbours._notify_until.clear()

    async def round(self, *, sweeps: bool = False, watches: bool = False) -> None:
        """Do one whole round of the daemon, with the sweep and the look for taints due or not."""
        self.store._taints._next_ns = 0 if watches else 1 << 62
        self.store._reader._next_ns = 0 if sweeps else 1 << 62
        self.store._neighbours._refreshed_ns = boot_ns()  # a real node has its turn more often
        await self._daemon.reconciler.run_once()
        assert not self._daemon.state.error, self._daemon.state.error


def _node_object(holder: Holder) -> Json:
    """The Node of a busy worker. Its size counts, because each renewal reads it for the taint."""
    name, then = holder.node, "2026-01-01T00:00:00Z"
    room = {"cpu": "64", "memory": "263921344Ki", "ephemeral-storage": "936000000Ki", "pods": "110"}
    labels = {"kubernetes.io/hostname": name} | {f"example.org/feature-{n}": "true" for n in range(20)}
    said = {"status": "False", "lastHeartbeatTime": then, "lastTransitionTime": then, "message": "all is well " * 4}
    kinds = ("NetworkUnavailable", "MemoryPressure", "DiskPressure", "PIDPressure", "Ready")
    images = [f"registry.example.org/team/service-{n}" for n in range(IMAGES)]
    volumes = [f"kubernetes.io/csi/san.example.org^{many_luns.name(n)}" for n in range(VOLUMES)]
    return {
        "metadata": {"name": name, "labels": labels, "annotations": {f"example.org/{n}": "x" * 80 for n in range(8)}},
        "status": {
            "capacity": room,
            "allocatable": room,
            "conditions": [{"type": kind, "reason": f"KubeletReports{kind}", **said} for kind in kinds],
            "addresses": [{"type": "Hostname", "address": name}],
            "nodeInfo": dict.fromkeys(("machineID", "systemUUID", "bootID"), holder.boot_id),
            "images": [
                {"names": [f"{x}@sha256:{hashlib.sha256(x.encode()).hexdigest()}", f"{x}:v1.2.3"], "sizeBytes": 10**8}
                for x in images
            ],
            "volumesInUse": volumes,
            "volumesAttached": [{"name": volume, "devicePath": ""} for volume in volumes],
        },
    }
