# SPDX-License-Identifier: GPL-2.0-or-later
"""With every lease store, one node shows what the others have mounted: their leases say so, if they do not."""

from __future__ import annotations

from typing import Any, cast

from lab_asking import play
from lab_cluster import Cluster

from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.cluster_mounts import ClusterMounts
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted

FACTS = {"kind": "mount", "fstype": "ext4", "target": "/srv/db", "comm": "mount", "unit": "srv-db.mount", "uid": "0"}


class Nothing:
    """A node that has nothing mounted."""

    def current(self) -> tuple[()]:
        return ()


def test_what_another_node_took_a_lease_for_is_shown(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        one, two = await c.boot("node-1"), await c.boot("node-2")
        granted = await two.store.acquire(frozenset({Claim(ResourceId("wwn-a"))}), FACTS, budget_s=60)
        assert isinstance(granted, Granted), granted
        told = cast(Any, await ClusterMounts(one.holder, one.store, cast(Any, Nothing()), StoreHealth()).answer({}))
        (there,) = (node for node in told["nodes"] if node["node"] == "node-2")
        (mount,) = there["mounts"]
        assert there["told_by"] == "leases"
        assert (mount["targets"], mount["fstype"], mount["device"]["resources"]) == (["/srv/db"], "ext4", ["wwn-a"])
        assert mount["by"] == {"unit": "srv-db.mount", "program": "mount", "uid": 0}

    play(cluster, scenario)
