# SPDX-License-Identifier: GPL-2.0-or-later
"""What nodes have mounted, told through a real etcd. Nodes of the released version are there, too."""

from __future__ import annotations

from typing import Any, cast

from lab_asking import play
from lab_cluster import Cluster, Node
from test_etcd_upgrade import OldNode, share

from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.cluster_mounts import ClusterMounts
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.stores.etcd.connection.api import delete
from enforcer.stores.etcd.mount_board import EtcdMountBoard
from enforcer.stores.etcd.store import EtcdStore
from tests.stores.etcd.scale.test_etcd_many_nodes import FEW, KIB, ask, costs, quiet
from tools.scaling.traffic import CountingClient

HOSTILE = 'a"b%2f/../\\x1b[2J'


def mount(number: int = 1, target: str = "/srv/db") -> GuardedMount:
    by = MountedBy("session-3.scope", "mount", 0)
    dev = f"8:{number}"
    return GuardedMount(f"{dev}@{number}", dev, "sdb", ("wwn-b",), "ext4", True, (target,), "2026-12-24T10:00:00Z", by)


def many(count: int) -> dict[str, GuardedMount]:
    return {each.id: each for each in (mount(number) for number in range(count))}


class Own:
    """What is mounted on the node that is asked."""

    def __init__(self, *mounts: GuardedMount) -> None:
        self.mounts = mounts

    def current(self) -> tuple[GuardedMount, ...]:
        return self.mounts


def daemon(node: Node, *mounts: GuardedMount) -> ClusterMounts:
    return ClusterMounts(node.holder, node.store, cast(Any, Own(*mounts)), StoreHealth())


async def told(node: ClusterMounts) -> dict[str, Any]:
    answer = cast(Any, await node.answer({}))
    assert answer["trouble"] == ""
    return {each["node"]: each for each in answer["nodes"]}


def board(node: Node) -> EtcdMountBoard:
    assert isinstance(node.store, EtcdStore)
    return node.store.mount_board()


def test_every_node_reports_what_all_have_mounted(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        first, second = await c.boot("node-1"), await c.boot(HOSTILE)
        here, there = daemon(first), daemon(second, mount(1), mount(2, HOSTILE))
        for each in (here, there):
            await each.publish()
        for asked in (here, there):
            nodes = await told(asked)
            assert nodes["node-1"]["mounts"] == [] and nodes["node-1"]["told_by"] == "node"
            assert (
                nodes[HOSTILE]["mounts"] == [mount(1).as_json(), mount(2, HOSTILE).as_json()] and nodes[HOSTILE]["live"]
            )
        there.own = cast(Any, Own(mount(2, HOSTILE)))
        await there.publish()
        assert (await told(here))[HOSTILE]["mounts"] == [mount(2, HOSTILE).as_json()]

    play(etcd_cluster, scenario)


def test_a_node_that_fell_silent_is_shown_with_what_it_had_until_it_boots_again(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        first, second = await c.boot("node-1"), await c.boot("node-2")
        await second.must_take("a")
        await daemon(second, mount()).publish()
        await second.crash()
        gone = (await told(daemon(first)))["node-2"]
        assert not gone["live"] and gone["mounts"] == [mount().as_json()]
        again = await c.boot("node-2", boot="another")
        assert (await told(daemon(first)))["node-2"]["mounts"] == []
        await daemon(again).publish()
        assert await board(first).read_mounts() == {"node-2": await _only(board(again), "node-2")}

    play(etcd_cluster, scenario)


async def _only(read: EtcdMountBoard, node: str) -> object:
    found = (await read.read_mounts())[node]
    assert (found.boot_id, found.mounts) == ("another", ())
    return found


def test_a_released_node_is_shown_as_older_and_works_on(etcd_cluster: Cluster) -> None:
    async def scenario(new: Node, old: OldNode) -> None:
        await old.ask("take", "a")
        assert (await told(daemon(new, mount())))["node-2"]["older"] is True
        await daemon(new, mount()).publish()
        assert (await old.ask("held")).keys() == {"a"}, "it reads the store as before"

    share(etcd_cluster, scenario)


def test_one_mount_costs_one_small_write_on_a_node_with_many(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        client = CountingClient([str(c.where)], per_try_s=30)
        writes = board(await c.boot("node-1", client=client))
        mounts = many(200)
        await writes.publish_mounts(mounts)
        quiet_cost = await costs(client, writes.publish_mounts(mounts))
        one = await costs(client, writes.publish_mounts({**mounts, "8:999@1": mount(999)}))
        assert quiet_cost.requests == 0
        assert one.requests == 1 and one.bytes < 2 * KIB

    play(etcd_cluster, scenario)


def test_the_rounds_of_other_nodes_do_not_read_mounts(quiet_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        node, client = await quiet(c, FEW)
        other = board(await c.boot("node-2"))
        await ask(node)
        await other.publish_mounts(many(200))
        assert (await costs(client, ask(node))).bytes < 4 * KIB
        assert (await costs(client, ask(node))).requests == 1

    play(quiet_cluster, scenario)


def test_what_a_store_has_lost_is_written_again(etcd_cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        node = await c.boot("node-1")
        writes, mounts = board(node), many(3)
        await writes.publish_mounts(mounts)
        await writes._etcd.write([], [delete(writes._layout.mount("node-1", "8:1@1"))], budget_s=30)
        await writes.publish_mounts(mounts)
        assert len((await writes.read_mounts())["node-1"].mounts) == 2
        writes.mark_uncertain()
        await writes.publish_mounts(mounts)
        assert len((await writes.read_mounts())["node-1"].mounts) == 3

    play(etcd_cluster, scenario)
