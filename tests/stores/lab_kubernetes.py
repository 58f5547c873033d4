# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes on a real API server, each with its kubelet's identity, and a wire on which requests can be lost or late."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field

from lab_cluster import Cluster, Node, until

from enforcer.model.deadlines import margin_s
from enforcer.model.lease import Denied, Holder, LeaseStatus, Liveness
from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.kubernetes.connection.api import ROOT
from enforcer.stores.kubernetes.objects import name_of
from enforcer.stores.kubernetes.sessions import TAINT
from tools.lab import pace
from tools.lab.kubernetes.control_plane import ControlPlane

DEFAULT = "/api/v1/namespaces/default"


class Wire:
    """Lies between a node and the network. ``fate(method, path, payload, send)`` stands in for ``send()``."""

    def __init__(self, api):
        self.fate, self.requests, self.bytes, self._send = None, [], 0, api._ask_any
        api._ask_any = self._ask

    async def _ask(self, method, path, payload):
        def send():
            return self._send(method, path, payload)

        self.requests.append((method, path))
        status, raw = await (self.fate(method, path, payload, send) if self.fate else send())
        self.bytes += len(payload) + len(raw)
        return status, raw


def at_the_copy(instead):
    """A fate: ``instead(send)`` stands in for the write of the copies that follows the write of a DiskLease."""
    written = [""]

    async def fate(method, path, _payload, send):
        is_copy = method == "PUT" and "/nodedisks/" in path and "/diskleases/" in written[-1]
        written.extend([path] * (method == "PUT"))
        return await (instead(send) if is_copy else send())

    return fate


@dataclass
class KubernetesCluster(Cluster):
    """Its administrator's calls block the loop, so nothing else happens meanwhile."""

    plane: ControlPlane | None = None
    wires: dict = field(default_factory=dict)
    crashed: set = field(default_factory=set)

    def access_of(self, name):
        """A name that no kubelet can have gets the administrator's identity."""
        pem = str(self.plane.kubelet_identity(name) if name_of(name) == name else self.plane.admin)
        return StoreSettings(
            StoreKind.KUBERNETES, endpoints=(self.plane.url,), ca=str(self.plane.ca), cert=pem, key=pem
        )

    async def boot(self, name, *, boot="", session="s1", after=None, opens=True, former_names=()) -> Node:
        holder = Holder(name, boot or f"boot-of-{name}", session, after)
        node = await self.on_kubernetes(holder, self.access_of(name), opens=opens, former_names=former_names)
        self.nodes.append(node)
        node.silence = self._silence
        self.crashed.discard(name)
        await self._watch_crashed([node])
        return node

    async def _silence(self, node):
        """Shorten the ttl of its last renewal, and let all nodes watch that run out."""
        node.session.facts = None
        self.admin("PATCH", f"nodesessions/{name_of(node.holder.node)}", {"spec": {"ttl": None}})
        self.crashed.add(node.holder.node)
        await self._watch_crashed(self.nodes)

    async def _watch_crashed(self, observers):
        for pause_s in (0, margin_s(0)) if self.crashed else ():
            await asyncio.sleep(pause_s)
            for observer in observers:
                await observer.store._parts.sessions.read_all()

    def wire(self, node) -> Wire:
        if id(node) not in self.wires:
            self.wires[id(node)] = Wire(node.store.api)
        return self.wires[id(node)]

    def admin(self, method, path, body=None):
        status, answer = self.plane.call(method, path if path.startswith("/") else f"{ROOT}/{path}", body)
        assert status < 300, json.dumps(answer)
        return answer

    def names(self, kind):
        return [item["metadata"]["name"] for item in self.admin("GET", kind)["items"]]

    def taint(self, node, *, tainted=True):
        """Create the Node if there is none."""
        self.plane.call("POST", "/api/v1/nodes", {"metadata": {"name": node}})
        taints = [{"key": TAINT, "value": "nodeshutdown", "effect": "NoExecute"}] * tainted
        self.admin("PATCH", f"/api/v1/nodes/{node}", {"spec": {"taints": taints}})

    def register(self, node, boot_id, system_uuid=""):
        """Report a machine in its Node, as a kubelet does. Create the Node if there is none."""
        self.plane.call("POST", "/api/v1/nodes", {"metadata": {"name": node}})
        info = {"bootID": boot_id, "systemUUID": system_uuid}
        self.admin("PATCH", f"/api/v1/nodes/{node}/status", {"status": {"nodeInfo": info}})

    def wait_for_cache(self, *kinds):
        """Wait until the server's memory has these kinds, or the sessions and the Nodes, as etcd has them."""

        def versions(path):
            return [item["metadata"]["resourceVersion"] for item in self.admin("GET", path)["items"]]

        for path in kinds or ("nodesessions", "/api/v1/nodes"):
            pace.until(
                30, lambda p=path: set(versions(p)) == set(versions(f"{p}?resourceVersion=0")), path, every_s=0.01
            )

    def delete_by_force(self, lun):
        self.admin("PATCH", f"diskleases/{lun}", {"metadata": {"finalizers": None}})
        self.plane.call("DELETE", f"{ROOT}/diskleases/{lun}")
        assert lun not in self.names("diskleases")

    def pod(self, name, node, *claims, read_only=False):
        """Create a pod that uses these claims, and return its uid."""
        sources = ({"claimName": claim, "readOnly": read_only} for claim in claims)
        volumes = [{"name": f"v{n}", "persistentVolumeClaim": source} for n, source in enumerate(sources)]
        spec = {"nodeName": node, "containers": [{"name": "c", "image": "none"}], "volumes": volumes}
        return self.admin("POST", f"{DEFAULT}/pods", {"metadata": {"name": name}, "spec": spec})["metadata"]["uid"]

    def claim(self, name, source, mode="ReadWriteOnce", volume_mode="Filesystem"):
        """Create a claim, bound to the volume pv-NAME."""
        both, size = {"accessModes": [mode], "volumeMode": volume_mode}, {"storage": "1Gi"}
        volume = {**both, **source, "capacity": size, "claimRef": {"namespace": "default", "name": name}}
        self.admin("POST", "/api/v1/persistentvolumes", {"metadata": {"name": f"pv-{name}"}, "spec": volume})
        claim = {**both, "resources": {"requests": size}, "volumeName": f"pv-{name}"}
        self.admin("POST", f"{DEFAULT}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": claim})


def refused(answer, standing=LeaseStatus.ELSEWHERE):
    """The reason of a refusal."""
    assert isinstance(answer, Denied) and answer.status is standing, answer
    return answer.reason


async def sweep(node):
    """The look of a round in which a sweep is due."""
    node.store._reader.sweep_soon()
    return await node.store.take_nearby_snapshot()


async def until_gone(observer, lun):
    """Watch the holder of a LUN until it does not count as live."""

    async def gone():
        return all(held.liveness is not Liveness.LIVE for held in await observer.store.leases(lun))

    await until(gone)
