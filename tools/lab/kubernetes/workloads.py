# SPDX-License-Identifier: GPL-2.0-or-later
"""Claims and pods on the array's volumes. No scheduler runs, so each pod names its node."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from tools.lab import pace
from tools.lab.kubernetes import kubelet
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.san import fabric
from tools.lab.san.array import Volume

CORE = "/api/v1"
DEFAULT = f"{CORE}/namespaces/default"
# What a pod does with its volume, which is /data. It ends at its first error.
APPEND = "while echo $NODE | dd of=/data/log oflag=append conv=notrunc,fsync; do sleep 2; done"
STAMP = "while echo $NODE | dd of=/data bs=4096 seek=${NODE#node-} conv=sync,notrunc,fsync; do sleep 2; done"
READ = "cat /data/log && exec sleep inf"


def portal(number: int) -> str:
    """The address and port of an iSCSI portal."""
    return f"{fabric.portal_address(fabric.ISCSI, number)}:{fabric.PORT[fabric.ISCSI]}"


@dataclass(frozen=True, slots=True)
class Claim:
    """A claim on a volume whose LUN number is its own number."""

    name: str
    volume: Volume
    access: str = "ReadWriteOnce"
    block: bool = False

    @property
    def read_only(self) -> bool:
        return self.access == "ReadOnlyMany"


class Workloads:
    """Requests raise RuntimeError, and waits raise TooLate. All objects are in the namespace ``default``."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane

    def _call(self, method: str, path: str, body: object = None) -> Any:
        status, answer = self._plane.call(method, path, body)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {answer}")
        return answer

    def bind(self, claim: Claim, portals: tuple[int, ...] = (1,)) -> None:
        """Create a claim and its PersistentVolume, and wait for the binder. Several portals give a multipath map."""
        first, *others = (portal(number) for number in portals)
        size, claims = {"storage": "64Mi"}, f"{DEFAULT}/persistentvolumeclaims"
        both = {"accessModes": [claim.access], "volumeMode": "Block" if claim.block else "Filesystem"}
        target = {"targetPortal": first, "portals": others, "iqn": fabric.name(fabric.ISCSI)}
        iscsi = {**target, "lun": claim.volume.number, "fsType": "ext4", "readOnly": claim.read_only}
        offer = {**both, "capacity": size, "iscsi": iscsi}
        wish = {**both, "resources": {"requests": size}, "volumeName": f"pv-{claim.name}"}
        self._call("POST", f"{CORE}/persistentvolumes", {"metadata": {"name": wish["volumeName"]}, "spec": offer})
        self._call("POST", claims, {"metadata": {"name": claim.name}, "spec": wish})

        def bound() -> bool:
            return bool(self._call("GET", f"{claims}/{claim.name}")["status"]["phase"] == "Bound")

        pace.until(60, bound, f"the claim {claim.name} is not bound")

    def create(self, pod: str, node: str, claim: Claim, script: str = APPEND) -> None:
        """Create a pod on a node. Returns at once."""
        key, path = ("volumeDevices", "devicePath") if claim.block else ("volumeMounts", "mountPath")
        container = {
            "name": "main",
            "image": kubelet.IMAGE,
            "imagePullPolicy": "Never",
            "command": ["/bin/busybox", "sh", "-c", script],
            "env": [{"name": "NODE", "value": node}],
            key: [{"name": "data", path: "/data"}],
        }
        source = {"claimName": claim.name, "readOnly": claim.read_only}
        spec = {
            "nodeName": node,
            "hostNetwork": True,
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": source}],
        }
        self._call("POST", f"{DEFAULT}/pods", {"metadata": {"name": pod}, "spec": spec})

    def names(self) -> list[str]:
        """List the pods."""
        return [pod["metadata"]["name"] for pod in self._call("GET", f"{DEFAULT}/pods")["items"]]

    def runs(self, pod: str) -> bool:
        """Tell whether the kubelet has last reported the pod's container as running."""
        containers = self._call("GET", f"{DEFAULT}/pods/{pod}")["status"].get("containerStatuses", ())
        return any("running" in container["state"] for container in containers)

    def wait_running(self, pod: str, timeout_s: float = 180) -> None:
        pace.until(timeout_s, lambda: self.runs(pod), lambda: f"{pod} does not run: {self._told(pod)}", every_s=1)

    def events(self, pod: str, reason: str = "") -> list[dict[str, Any]]:
        """List the Events that ``kubectl describe pod`` shows: all, or those with one reason."""
        uid = self._call("GET", f"{DEFAULT}/pods/{pod}")["metadata"]["uid"]
        found = self._call("GET", f"{DEFAULT}/events?fieldSelector=involvedObject.uid={uid}")["items"]
        return [event for event in found if reason in ("", event["reason"])]

    def wait_event(self, pod: str, reason: str, timeout_s: float = 120) -> dict[str, Any]:
        """Wait for an Event of a pod, and return it."""

        def others() -> str:
            return f"{pod} has no Event {reason}: {self._told(pod)}"

        return pace.until(timeout_s, lambda: self.events(pod, reason), others, every_s=1)[-1]

    def _told(self, pod: str) -> str:
        return json.dumps([f"{event['reason']}: {event['message']}" for event in self.events(pod)], indent=1)

    def delete(self, *pods: str, force: bool = False) -> None:
        """Delete pods, and wait until their kubelets have ended them. With ``force`` nobody waits for a kubelet."""
        for pod in pods:
            self._call("DELETE", f"{DEFAULT}/pods/{pod}" + ("?gracePeriodSeconds=0" if force else ""))
        pace.until(120, lambda: not set(pods) & set(self.names()), f"the pods {pods} do not end", every_s=1)
