# SPDX-License-Identifier: GPL-2.0-or-later
"""Types the ``sh`` blocks of docs/kubernetes.md: those with ``enforcer`` on each node, the others on the host."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from enforcer.stores.kubernetes.nodes.node_label import LABEL
from tools.lab.kubernetes import kubelet, workloads
from tools.lab.kubernetes.site import Site
from tools.lab.kubernetes.workloads import Claim
from tools.lab.machines.images import CHECKOUT
from tools.lab.san import fabric

PAGE = CHECKOUT / "docs/kubernetes.md"


def test_the_page_leads_from_the_manifest_to_a_refused_pod(new_site: Site, tmp_path: Path) -> None:
    site, claim = new_site, Claim("demo", new_site.volume("demo"))
    values, *blocks = re.findall(r"^```sh\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    shown = dict(re.findall(r"^(\w+)=(\S+)", values, re.MULTILINE))
    manifest = tmp_path / "manifest.yaml"
    manifest.write_bytes(site.nodes["node-1"].get(shown["MANIFEST"]))
    own = {
        **dict(zip(("FIRST", "SECOND"), site.nodes, strict=True)),
        "PORTAL": workloads.portal(1),
        "IQN": fabric.name(fabric.ISCSI),
        "LUN": str(claim.volume.number),
        "IMAGE": kubelet.IMAGE,
        "MANIFEST": str(manifest),
    }
    assert own.keys() == shown.keys()
    shell = {"PATH": f"{site.plane.programs}:{os.defpath}", "HOME": tmp_path, "KUBECONFIG": site.plane.kubeconfig}

    def typed(text: str) -> str:
        done = subprocess.run(["bash", "-ec", text], env=shell | own, capture_output=True, text=True, timeout=900)
        assert done.returncode == 0, f"{text}\n{done.stdout}{done.stderr}"
        return done.stdout

    said = ""
    for block in blocks:
        if block.startswith("enforcer "):
            site.on_both(lambda name, block=block: print(site.sh(name, block)))
        else:
            print(said := typed(block))

    event, *leases = said.splitlines()
    assert all(word in event for word in ("DiskLeaseRefused", "node-1", "default/first")), said
    assert {claim.volume.lun, "node-1", "default/first", "default/demo"} <= set(leases[-1].split()), said
    assert site.writers(claim) == ["node-1"] and not site.pods.runs("second")

    typed("kubectl delete pod first")
    site.pods.wait_running("second", 300)
    assert site.writers(claim) == ["node-1", "node-2"]

    def labelled() -> list[str]:
        return typed(f"kubectl get nodes -l {LABEL}=true -o name").split()

    assert labelled() == ["node/node-1", "node/node-2"]
    site.sh("node-1", "dpkg -r mount-enforcer </dev/null")
    assert labelled() == ["node/node-2"]
