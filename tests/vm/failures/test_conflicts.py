# SPDX-License-Identifier: GPL-2.0-or-later
"""In use on two nodes: node-2 mounts, while nobody asks there, what node-1 has. Both shout, nothing new begins."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from typing import Any

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

LOUD = "IN USE ON TWO NODES"


@dataclass(frozen=True)
class Twice:
    """What each node calls the partition that both have mounted, and how long their logs were before."""

    dev: dict[str, str]
    since: dict[str, int]


def printed(node: Node, command: str) -> str:
    outcome = node.run(command, 120)
    if outcome.timed_out or (not outcome.ok and ("answer" in outcome.err or "not ended within" in outcome.err)):
        raise pace.TooLate(f"{node.name}: {outcome}")
    assert outcome.ok, outcome
    return outcome.out


def who(cluster: Cluster, node: Node, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(printed(node, cluster.cli(f"who {name} --json")))
    return found


def noted(cluster: Cluster, node: Node, since: int, kind: str, timeout_s: float = 20) -> str:
    """The reason of the first record of that kind; waits for it."""
    limit = pace.Limit(timeout_s)
    while not limit.over():
        for record in cluster.records(node)[since:]:
            if record["kind"] == kind:
                return str(record["reason"])
        time.sleep(0.3)
    raise AssertionError(f"{node.name} has no record of kind {kind}")


@pytest.fixture(scope="module")
def blind(story: Story, cluster: Cluster) -> Node:
    """node-2 without its gate: it has an ext4 with MMP mounted that nobody holds in the store."""
    one, two = cluster.nodes
    dev = one.device(cluster.ext4)
    story.works(one, f"mkfs.ext4 -qF -O mmp {dev}")
    cluster.wait_free(one, dev)
    story.works(two, f"{GATE_DOWN}; mkdir -p /run/mmp /run/twice && mount {two.device(cluster.ext4)} /run/mmp")
    return two


@pytest.fixture(scope="module")
def twice(blind: Node, story: Story, cluster: Cluster) -> Twice:
    """node-1 has a partition mounted under its lease, and node-2 has it mounted too when its daemon starts."""
    one, two = cluster.nodes
    dev = {node.name: story.part(node) for node in cluster.nodes}
    story.works(one, f"mkfs.ext4 -qF {dev[one.name]} && mount {dev[one.name]} {ways.MOUNT_POINT}")
    since = {node.name: len(cluster.records(node)) for node in cluster.nodes}
    story.works(two, f"mount -o ro,noload {dev[two.name]} /run/twice")
    cluster.start_daemon(two)
    cluster.ready(two)
    return Twice(dev, since)


def test_a_disk_that_somebody_writes_disagrees_with_a_store_that_says_free(blind: Node, cluster: Cluster) -> None:
    one = cluster.nodes[0]

    def findings() -> str:
        return str(cluster.ask(one, "status")["findings"])

    pace.until(30, lambda: "its gate is detached" in findings(), findings)  # node-1 learns it in its next round
    found = who(cluster, one, one.device(cluster.ext4))
    (mark,) = found["layers"][0]["disk"]["marks"]
    assert (mark["layer"], mark["moves"]) == ("ext4-mmp", True), mark
    detached, said = found["disagreements"]
    assert "node-2" in detached and "MMP" not in detached, detached
    assert "the store says that nobody holds it, but its MMP block" in said and "being written now" in said


def test_both_nodes_raise_the_alarm(twice: Twice, cluster: Cluster) -> None:
    for node, clause in zip(cluster.nodes, ("on node-2, which has no lease", "leased to node-1"), strict=True):
        reason = noted(cluster, node, twice.since[node.name], "conflict")
        assert reason.startswith(LOUD) and clause in reason, (node.name, reason)
        assert LOUD in node.get("/run/enforcerd.log").decode()
        assert any(LOUD in warning for warning in cluster.ask(node, "status")["warnings"])


def test_nothing_new_begins_on_either(twice: Twice, cluster: Cluster) -> None:
    for node in cluster.nodes:
        since = cluster.now_ns(node)
        assert node.run(f"/run/attempt open {twice.dev[node.name]}").rc == 1
        assert node.run(f"mkdir -p /run/third && mount {twice.dev[node.name]} /run/third").rc == 32
        told = cluster.new_records(node, since, least=2)
        assert len(told) >= 2 and all("in use on two nodes" in record["reason"] for record in told), told


def test_the_who_command_shows_it_on_both_in_80_columns(twice: Twice, cluster: Cluster) -> None:
    for node in cluster.nodes:
        name = twice.dev[node.name]
        found = who(cluster, node, name)
        assert found["layers"][0]["proc"]["mounted_at"], "this node's own mount"
        assert [use["node"] for use in found["layers"][0]["conflicts"]] == ["node-2"]
        assert any(LOUD in said for said in found["disagreements"]), found["disagreements"]
        text = printed(node, cluster.cli(f"who {name}").replace("COLUMNS=110", "COLUMNS=80"))
        print(f"-- {node.name}\n{text}")
        assert max(map(len, text.splitlines())) <= 80
        assert found["devices"][0]["state"] != "free"


def test_each_log_has_its_mount_point_and_no_number_twice(twice: Twice, cluster: Cluster) -> None:
    for node, place in zip(cluster.nodes, (ways.MOUNT_POINT, "/run/twice"), strict=True):
        assert f"mounted at {place}" in printed(node, cluster.cli(f"audit --kind mounted --device {place}"))
        numbers = [record["id"] for record in cluster.records(node) if record["id"]]
        assert len(numbers) == len(set(numbers))


def test_a_layer_that_agrees_is_no_disagreement(twice: Twice, blind: Node, cluster: Cluster) -> None:
    """node-2 has leased the filesystem with MMP meanwhile; its mark bears its host name, which the lease tells."""
    one = cluster.nodes[0]
    found = who(cluster, one, one.device(cluster.ext4))
    assert found["layers"][0]["store"]["leases"][0]["holder"]["node"] == "node-2"
    assert found["layers"][0]["disk"]["marks"][0]["moves"] is True and found["disagreements"] == []


def test_it_is_over_when_one_use_ends(twice: Twice, story: Story, cluster: Cluster) -> None:
    one, two = cluster.nodes
    story.works(two, "umount /run/twice")
    for node in cluster.nodes:
        noted(cluster, node, twice.since[node.name], "conflict-over")
    story.works(one, f"/run/attempt open {twice.dev[one.name]}")
    story.refused(two, ways.MOUNTS[0], twice.dev[two.name], "node-1")


def test_the_leases_are_released_when_the_last_use_ends(twice: Twice, story: Story, cluster: Cluster) -> None:
    one, two = cluster.nodes
    story.works(two, "umount --quiet /run/twice; umount /run/mmp")
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(two, two.device(cluster.ext4))
    cluster.wait_free(one, twice.dev[one.name])
