# SPDX-License-Identifier: GPL-2.0-or-later
"""Today's store carries on the objects of released versions, and works beside a process of dd9a9d6e."""

from __future__ import annotations

import pytest
from lab_asking import play
from lab_block_nodes import released_node, released_source
from lab_cluster import until
from lab_kubernetes import KubernetesCluster, refused, sweep
from released_versions import Version, since_0_2b, still
from test_kubernetes_clean_releases import RECORD, unmounted
from test_kubernetes_watch import TTL_S, Time, fenced

from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.node_label import LABEL, set_label
from tools.lab.kubernetes.control_plane import MANIFEST
from tools.lab.machines.images import CHECKOUT


@since_0_2b
def test_a_node_goes_on_with_its_leases_and_another_is_refused(version: Version, kubernetes: KubernetesCluster) -> None:
    before = version.answers["records"]["kubernetes"]
    for item in version.load("stores/kubernetes-in-use.json"):
        metadata = {key: value for key, value in item["metadata"].items() if key in ("name", "labels", "finalizers")}
        made = kubernetes.admin("POST", f"{item['kind'].lower()}s", item | {"metadata": metadata})
        assert made["spec"] == item["spec"]

    async def scenario(cluster: KubernetesCluster) -> None:
        one = await cluster.boot("node-1", session="s2")
        assert still(await version.program.records(one.store), before) == before
        held = [version.program.lease(lease) for lease in await one.store.adopt()]
        assert sorted(held) == sorted(version.leases_of("node-1", "kubernetes"))
        other = await cluster.boot("node-4")
        assert "node-1" in refused(await other.take("wwn-0x5000c500b"))

    play(kubernetes, scenario)


async def share_disks(new, old, name):
    """Each keeps the other out, gets what the other gives back, and knows that the other sees its LUN."""
    held = await new.must_take("a")
    assert (await old("take", "a", "EX")).startswith("in use on node-0")
    await new.store.release_all([RECORD.to_release(held.token)])
    assert await old("take", "a", "EX") == ""
    assert refused(await new.take("a")).startswith(f"in use on {name}")
    await old("give", "a")
    again = await new.must_take("a")
    assert again.token > held.token
    assert again.clean_before == (), "the older node may have crashed with the filesystem mounted"
    await new.give(again.token, "a")

    async def both_know():
        await new.store.publish(frozenset({"a"}), "p")
        known = await old("sweep", "a")
        return known == sorted(record.holder.node for record in await (await sweep(new)).nodes()) == ["node-0", name]

    await until(both_know)
    await old("sweep")
    await new.store.publish(frozenset(), "p")


@pytest.mark.parametrize("manifest", ["released", "today's"])
def test_nodes_of_both_versions_work_together(kubernetes, monkeypatch, manifest):
    time = Time(kubernetes, monkeypatch)
    name, beyond = sorted(("node-1", "node-2"), key=lambda each: ring.distance("node-0", each))

    async def scenario(c):
        new, dead = await c.boot("node-0"), await c.boot(beyond)
        c.taint("node-0", tainted=False)
        assert await set_label(new.store.api, "node-0", enforcing=True)
        assert c.admin("GET", "/api/v1/nodes/node-0")["metadata"]["labels"] == {LABEL: "true"}
        async with released_node(c, name, TTL_S) as old:
            await share_disks(new, old, name)

            await dead.must_take("b")
            c.taint(beyond)
            time.run(new)
            for _ in range(8):  # the older node runs, and watches nobody
                await old("renew")
                await time.passes(9)
            assert await fenced(new) == {beyond}
            c.taint(beyond, tainted=False)
            assert await old("take", "b", "EX") == ""

            c.taint(name)
            await time.passes(54)
            c.taint(name, tainted=False)
            assert "confirmed fenced" in await old("take", "c", "EX")
            await new.must_take("b")

        await unmounted(new)
        async with released_node(c, "node-0") as downgraded:
            assert await downgraded("adopt") == ["b"]
            assert await downgraded("take", "a", "EX") == ""

    plane = kubernetes.plane
    try:
        if manifest == "released":
            plane.kubectl("delete", "flowschema", "mount-enforcer")
            plane.kubectl("apply", "-f", str(released_source(kubernetes) / MANIFEST.relative_to(CHECKOUT)))
        play(kubernetes, scenario)
    finally:
        if manifest == "released":
            plane.apply_manifest()
