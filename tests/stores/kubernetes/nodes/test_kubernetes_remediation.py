# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of medik8s' Self Node Remediation, with Kubernetes' own controllers and two whole nodes.

The operator taints a node long after its last sign of life. It looks every 5 s, and removes the taint as soon as the
node has no terminating pod and no VolumeAttachment. The pod's next node asks for the volume only after that.
"""

from __future__ import annotations

import time
from contextlib import ExitStack

import pytest
from lab_kubernetes import DEFAULT

from tools.lab import pace, process
from tools.lab.kubernetes.node import Node
from tools.lab.kubernetes.site import _start

ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
CONTROLLERS = (
    *("node-lifecycle", "taint-eviction", "pod-garbage-collector"),
    *("persistentvolume-binder", "persistentvolume-attach-detach"),
)
OPTIONS = (
    f"--controllers={','.join(f'{each}-controller' for each in CONTROLLERS)}",
    *("--node-monitor-grace-period=1h", "--node-startup-grace-period=1h"),  # no kubelet sends heartbeats
)
TTL_S = 40  # the default, which is longer than the taint stands
OPERATOR_S = 5


def attached_to(c):
    """Do the work of the driver's attacher, and return the nodes that have the volume."""
    found = c.admin("GET", ATTACHMENTS)["items"]
    for each in found:
        c.plane.call("PATCH", f"{ATTACHMENTS}/{each['metadata']['name']}/status", {"status": {"attached": True}})
    return [each["spec"]["nodeName"] for each in found]


def is_drained(c):
    pods = c.admin("GET", f"{DEFAULT}/pods")["items"]
    return "node-1" not in attached_to(c) and not any("deletionTimestamp" in pod["metadata"] for pod in pods)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_pod_of_a_node_that_stays_off_gets_its_volume_after_a_short_taint(kubernetes, tmp_path_factory):
    c, place = kubernetes, tmp_path_factory.mktemp("n")
    with ExitStack() as stack:
        stack.callback(c.plane.wipe, "volumeattachments")
        manager = _start(c.plane, "kube-controller-manager", *OPTIONS, f"--flex-volume-plugin-dir={place}/flex")
        stack.callback(process.stop, manager)
        one, two = (stack.enter_context(Node(c.plane, f"node-{n}", place / n, ttl_s=TTL_S)).boot() for n in "12")
        managed = {"annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}}
        for node in (one, two):
            c.admin("PATCH", f"/api/v1/nodes/{node.name}", {"metadata": managed, "spec": {"taints": []}})
        c.claim("db", {"csi": {"driver": "san.example", "volumeHandle": "db"}})
        c.plane.kubectl("wait", "--for=jsonpath={.status.phase}=Bound", "--timeout=120s", "pvc/db")
        c.pod("old", "node-1", "db")
        pace.until(120, lambda: attached_to(c) == ["node-1"], "the volume is not attached")
        one.attach(1)
        assert one.mount(1, within_s=120) == ""

        one.power_off()
        unready = [{"type": "Ready", "status": "Unknown"}]
        status = {"volumesInUse": ["kubernetes.io/csi/san.example^db"], "conditions": unready}
        c.admin("PATCH", "/api/v1/nodes/node-1/status", {"status": status})
        c.pod("new", "node-2", "db")
        time.sleep(1.5 * TTL_S)
        assert attached_to(c) == ["node-1"]

        one.taint()
        time.sleep(OPERATOR_S)
        pace.until(120, lambda: is_drained(c), "Kubernetes does not free the volume", every_s=OPERATOR_S)
        one.taint(tainted=False)
        pace.until(120, lambda: attached_to(c) == ["node-2"], "the volume has not moved")
        two.attach(1)
        assert two.mount(1, within_s=1.5 * TTL_S) == ""
