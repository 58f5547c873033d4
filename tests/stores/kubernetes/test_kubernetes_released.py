# SPDX-License-Identifier: GPL-2.0-or-later
"""The objects that a released version wrote fit today's manifest, and today's store carries them on."""

from __future__ import annotations

from lab_asking import play
from lab_kubernetes import KubernetesCluster, refused
from released_versions import V0_2B, still


def test_a_node_goes_on_with_its_leases_and_another_is_refused(kubernetes: KubernetesCluster) -> None:
    before = V0_2B.answers["records"]["kubernetes"]
    for item in V0_2B.load("stores/kubernetes-in-use.json"):
        metadata = {key: value for key, value in item["metadata"].items() if key in ("name", "labels", "finalizers")}
        made = kubernetes.admin("POST", f"{item['kind'].lower()}s", item | {"metadata": metadata})
        assert made["spec"] == item["spec"]

    async def scenario(cluster: KubernetesCluster) -> None:
        one = await cluster.boot("node-1", session="s2")
        assert still(await V0_2B.program.records(one.store), before) == before
        held = [V0_2B.program.lease(lease) for lease in await one.store.adopt()]
        assert sorted(held) == sorted(V0_2B.leases_of("node-1", "kubernetes"))
        other = await cluster.boot("node-4")
        assert "node-1" in refused(await other.take("wwn-0x5000c500b"))

    play(kubernetes, scenario)
