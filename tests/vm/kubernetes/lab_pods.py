# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps and waits for the cases with real kubelets."""

from __future__ import annotations

from typing import Any

import pytest

from tools.lab import pace
from tools.lab.kubernetes.control_plane import GROUP
from tools.lab.kubernetes.site import API_CARD, Site
from tools.lab.kubernetes.workloads import CORE, DEFAULT, Claim

ONE = "node-1"
TWO = "node-2"
REFUSED = "DiskLeaseRefused"
TAINT = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
TTL_S = 40  # as the setup writes it
PATHS = pytest.mark.parametrize("paths", [1, 2], ids=["one path", "multipath"])


def conflicts(site: Site, *nodes: str) -> list[str]:
    return [each["reason"] for node in nodes or site.nodes for each in site.records(node) if each["kind"] == "conflict"]


def tidy(site: Site) -> None:
    """Bring both nodes back, and end their pods and leases. No daemon may have raised an alarm."""
    site.plane.call("PATCH", f"/api/v1/nodes/{ONE}", {"spec": {"taints": None}})
    for name, node in site.nodes.items():
        if not node.alive:
            node.start()
        node.link(True, API_CARD)
        site.sh(name, "systemctl start kubelet")
        site.wait_granting(name)
    site.pods.delete(*site.pods.names())
    pace.until(180, lambda: not leases(site), lambda: f"leases are left: {leases(site)}", every_s=2)
    assert [site.status(name)["counters"]["alarms"] for name in site.nodes] == [0, 0]


def leases(site: Site) -> list[str]:
    """List the DiskLeases that are held."""
    return site.plane.kubectl("get", "diskleases", "--no-headers", "-l", f"!is.{GROUP}/free").splitlines()


def wait_shown(site: Site, claim: Claim, *words: str) -> None:
    """Wait until ``kubectl get diskleases`` has the words in the line of a claim's disk."""

    def shown() -> bool:
        return any({claim.volume.lun, *words} <= set(line.replace(",", " ").split()) for line in leases(site))

    pace.until(60, shown, lambda: f"kubectl does not show {words}: {leases(site)}", every_s=2)


def verdicts(site: Site, node: str, claim: Claim, effect: str) -> list[dict[str, Any]]:
    """List a node's audit records of one effect on a claim's disk."""
    found = [record for record in site.records(node) if record.get("effect") == effect and record["device"]]
    return [record for record in found if claim.volume.lun in record["device"]["resources"]]


def wait_refused(site: Site, node: str, claim: Claim, kind: str = "mount", holder: str = "live") -> dict[str, Any]:
    """Wait until a node has refused a use because of a holder in that state. A kubelet tries every two minutes."""

    def found() -> list[dict[str, Any]]:
        refused = verdicts(site, node, claim, "refuse")
        return [each for each in refused if (each["kind"], (each["holder"] or {}).get("liveness")) == (kind, holder)]

    def instead() -> str:
        refused = [each["reason"] for each in verdicts(site, node, claim, "refuse")]
        return f"{node} refuses no {kind} for a {holder} holder, but {refused}; writers: {site.writers(claim)}"

    return pace.until(240, found, instead, every_s=2)[0]


def wait_detached(site: Site, node: str, claim: Claim) -> None:
    """Wait until a kubelet is done with a volume. Its last step is an exclusive open, if the device is still there."""

    def told() -> str:
        return site.sh(node, f"journalctl -b -u kubelet -o cat | grep -E 'Un(map|mount)Device .*pv-{claim.name}'; true")

    pace.until(60, lambda: "succeeded" in told(), lambda: f"{node} does not detach {claim.name}: {told()}", every_s=5)


def bind(site: Site, claim: Claim, source: dict[str, Any]) -> Claim:
    """Create a claim and a PersistentVolume of another kind than iSCSI, and wait for the binder."""
    both = {"accessModes": [claim.access], "volumeMode": "Block" if claim.block else "Filesystem"}
    size = {"storage": "64Mi"}
    volume = f"pv-{claim.name}"
    offer = {"metadata": {"name": volume}, "spec": {**both, **source, "capacity": size}}
    wish = {"metadata": {"name": claim.name}, "spec": {**both, "resources": {"requests": size}, "volumeName": volume}}
    assert site.plane.call("POST", f"{CORE}/persistentvolumes", offer)[0] == 201
    assert site.plane.call("POST", f"{DEFAULT}/persistentvolumeclaims", wish)[0] == 201
    site.plane.kubectl("wait", "--for=jsonpath={.status.phase}=Bound", "--timeout=5m", f"pvc/{claim.name}")
    return claim


def start_writer(site: Site, pod: str, node: str, claim: Claim) -> None:
    site.pods.create(pod, node, claim)
    site.pods.wait_running(pod)
    site.wait_writing(node, claim)
