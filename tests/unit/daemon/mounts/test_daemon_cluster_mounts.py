# SPDX-License-Identifier: GPL-2.0-or-later
"""What one node says of the mounts of all, on a store that has no place where nodes tell them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from lab_events import Mounting
from lab_node import ME, A, B, Node, run

from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.cluster_mounts import ClusterMounts
from enforcer.model.lease import NodeRecord


@pytest.fixture
def cluster(node: Node) -> ClusterMounts:
    return ClusterMounts(ME, node.store, Mounting(node).mounts, StoreHealth())


def _takes(node: Node, **facts: str) -> None:
    lease = node.store.hold(B)
    node.store.records[B, lease.holder.node] = replace(lease, facts=facts)
    node.store.seen = (NodeRecord(lease.holder, "digest", (), live=True),)


async def _told(cluster: ClusterMounts) -> Any:
    return await cluster.answer({})


def test_other_nodes_are_shown_by_what_their_leases_were_taken_for(node: Node, cluster: ClusterMounts) -> None:
    async def scenario() -> None:
        _takes(node, kind="mount", fstype="xfs", target="/srv\x1b", comm="mount", uid="0", unit="srv.mount")
        here, there = (await _told(cluster))["nodes"]
        assert (here["node"], here["told_by"], there["node"], there["told_by"]) == (
            "node-1",
            "node",
            "node-2",
            "leases",
        )
        (mount,) = there["mounts"]
        assert (mount["targets"], mount["fstype"], mount["read_only"]) == (["/srv\\x1b"], "xfs", False)
        assert mount["by"] == {"unit": "srv.mount", "program": "mount", "uid": 0}
        assert mount["since"] == "2026-01-01T00:00:00Z" and mount["device"]["resources"] == ["wwn-b"]

    run(scenario())


def test_a_lease_for_something_else_is_no_mount(node: Node, cluster: ClusterMounts) -> None:
    async def scenario() -> None:
        _takes(node, kind="write-open", comm="mkfs.ext4")
        assert (await _told(cluster))["nodes"][1]["mounts"] == []

    run(scenario())


def test_a_silent_store_leaves_what_is_mounted_here(node: Node) -> None:
    async def scenario() -> None:
        mounting = Mounting(node)
        await mounting.mount(0xA)
        node.store.hold(A)
        node.store.out_of_reach = True
        told = await _told(ClusterMounts(ME, node.store, mounting.mounts, StoreHealth()))
        assert [each["node"] for each in told["nodes"]] == ["node-1"] and "did not answer" in told["trouble"]
        assert [mount["targets"] for mount in told["nodes"][0]["mounts"]] == [["/srv/db"]]

    run(scenario())
