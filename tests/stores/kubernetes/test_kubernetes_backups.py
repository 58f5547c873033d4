# SPDX-License-Identifier: GPL-2.0-or-later
"""No record gets into a backup of Velero, because its restore would bring back what has ended."""

from __future__ import annotations

import pytest
from lab_asking import play
from lab_block_nodes import released_node, released_source
from lab_kubernetes import refused
from released_versions import V0_5
from test_kubernetes_clean_releases import unmounted

from enforcer.stores.kubernetes import backups
from enforcer.stores.kubernetes.connection.api import ROOT
from tools.lab import pace
from tools.lab.kubernetes.control_plane import MANIFEST
from tools.lab.kubernetes.node import Node
from tools.lab.machines.images import CHECKOUT

KINDS = ("diskleases", "nodesessions", "nodedisks", "storestates")
LABEL = "velero.io/exclude-from-backup"


def records(c):
    return {f"{kind}/{x['metadata']['name']}": x for kind in KINDS for x in c.admin("GET", kind)["items"]}


def backed_up(c):
    """The rule of itemInclusionChecks in Velero's pkg/backup/item_backupper.go."""
    return sorted(name for name, x in records(c).items() if x["metadata"].get("labels", {}).get(LABEL) != "true")


def leave_records_of_0_5(c):
    """All their nodes are away, so nobody writes them again."""
    for item in V0_5.load("stores/kubernetes-in-use.json"):
        metadata = {key: value for key, value in item["metadata"].items() if key in ("name", "labels", "finalizers")}
        c.admin("POST", f"{item['kind'].lower()}s", item | {"metadata": metadata})
    state = {"kind": "StoreState", "metadata": {"name": "store"}, "spec": {"v": 1, "name": "store"}}
    c.plane.call("POST", f"{ROOT}/storestates", state | {"apiVersion": ROOT.removeprefix("/apis/")})
    c.wait_for_cache(*KINDS)
    assert {name.partition("/")[0] for name in backed_up(c)} == set(KINDS)


def test_each_record_is_left_out_from_its_creation_on(kubernetes):
    async def scenario(c):
        one = await c.boot("node-1")
        await one.must_take("held")
        await unmounted(one, "free")
        await one.store._parts.disk_leases.ensure("empty")
        await one.store._parts.stops.stop("a test")
        assert len(records(c)) == 6 and backed_up(c) == []

    play(kubernetes, scenario)


def test_a_daemon_labels_all_that_0_5_has_left_and_changes_nothing_else(kubernetes, tmp_path_factory):
    leave_records_of_0_5(kubernetes)
    before = records(kubernetes)
    with Node(kubernetes.plane, "node-9", tmp_path_factory.mktemp("n")) as node:
        node.boot()
        pace.until(60, lambda: not backed_up(kubernetes), lambda: f"not labelled: {backed_up(kubernetes)}")
    after = records(kubernetes)
    for name, old in before.items():
        new = after[name]["metadata"]
        assert after[name]["spec"] == old["spec"]
        assert new.get("finalizers") == old["metadata"].get("finalizers")
        assert new["labels"].items() >= old["metadata"].get("labels", {}).items()


def test_a_running_node_of_0_5_keeps_the_labels_and_its_leases(kubernetes):
    async def scenario(c):
        new = await c.boot("node-1")
        async with released_node(c, "node-2", version=V0_5) as old:
            assert await old("take", "a", "EX") == ""
            c.wait_for_cache(*KINDS)
            assert backed_up(c) == ["diskleases/a", "nodedisks/node-2", "nodesessions/node-2"]
            await backups.exclude_all(new.store.api)
            await old("renew")
            await old("sweep", "a")
            assert await old("adopt") == ["a"]
            assert backed_up(c) == []
            refused(await new.take("a"))
            await old("give", "a")
            await new.must_take("a")

    play(kubernetes, scenario)


def test_the_manifest_of_0_5_spares_only_the_nodedisks_of_other_nodes(kubernetes):
    leave_records_of_0_5(kubernetes)
    plane, others = kubernetes.plane, [name for name in records(kubernetes) if name.startswith("nodedisks/")]

    async def scenario(c):
        await backups.exclude_all((await c.boot("node-9")).store.api)
        assert backed_up(c) == others

    try:
        plane.kubectl("apply", "-f", str(released_source(kubernetes, V0_5) / MANIFEST.relative_to(CHECKOUT)))
        pace.until(60, lambda: relabel(kubernetes, others[0]) == 422, "the older policy is not in force")
        play(kubernetes, scenario)
    finally:
        plane.apply_manifest()
        pace.until(60, lambda: relabel(kubernetes, others[0]) == 200, "the policy is not in force again")


def relabel(c, name, change=lambda _: None):
    """Try as another node to add the label, and return the status."""
    record = c.admin("GET", name)
    record["metadata"].setdefault("labels", {})[LABEL] = "true"
    change(record)
    return c.plane.call("PUT", f"{ROOT}/{name}?dryRun=All", record, c.plane.kubelet_identity("node-9"))[0]


@pytest.mark.parametrize(
    "change",
    [
        lambda x: x["spec"].pop("copies"),
        lambda x: x["metadata"]["labels"].pop(min(x["metadata"]["labels"])),
        lambda x: x["metadata"]["labels"].update({min(x["metadata"]["labels"]): "x"}),
        lambda x: x["metadata"]["labels"].update(more=""),
        lambda x: x["metadata"]["labels"].update({LABEL: "false"}),
        lambda x: x["metadata"].update(finalizers=["example.org/stay"]),
    ],
    ids=["spec", "label removed", "label changed", "label added", "value", "finalizer"],
)
def test_with_that_label_a_node_changes_nothing_else_in_the_nodedisk_of_another(kubernetes, change):
    leave_records_of_0_5(kubernetes)
    assert relabel(kubernetes, "nodedisks/node-1") == 200
    assert relabel(kubernetes, "nodedisks/node-1", change) == 422
