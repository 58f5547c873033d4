# SPDX-License-Identifier: GPL-2.0-or-later
"""A taint on a dead node counts at first sight, although no other node sees its disks or asks for them.

The tests move the clock of the nodes, so they have the default times and do not wait for them.
"""

from __future__ import annotations

import pytest
from lab_asking import play
from lab_kubernetes import refused, sweep

from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.disk_facts import USE
from enforcer.stores.kubernetes import disk_leases, session, sessions, snapshots
from enforcer.stores.kubernetes.nodes import readiness, ring, taints
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable
from tests.stores.kubernetes.test_kubernetes_clean_releases import unmounted

RENEW_S = 10
TTL_S = 40  # as enforcer setup --kubernetes writes them


class Time:
    """Lets rounds pass. ``keepers`` renew, and ``daemons`` have their rounds."""

    def __init__(self, cluster, patch):
        self._cluster = cluster
        self._began_ns = boot_ns()
        self.now_s = 0.0
        self.keepers = []
        self.daemons = []
        cluster.ttl_s = TTL_S
        for module in (snapshots, ring, session, sessions, readiness, taints):
            patch.setattr(module, "boot_ns", lambda: self._began_ns + int(self.now_s * 1e9))

    def run(self, *nodes):
        self.keepers += nodes
        self.daemons += nodes

    async def passes(self, seconds):
        self._cluster.wait_for_cache()
        for _ in range(int(seconds // ROUND_S)):
            self.now_s += ROUND_S
            if self.now_s % RENEW_S < ROUND_S:
                for node in self.keepers:
                    await node.session.renew(budget_s=30)
                self._cluster.wait_for_cache()
            for node in self.daemons:
                await node.store.take_nearby_snapshot()


@pytest.fixture
def time(kubernetes, monkeypatch):
    return Time(kubernetes, monkeypatch)


async def in_ring_order(c, count):
    """Boot nodes with a Node each. Each is followed by the next."""
    names = sorted((f"node-{n}" for n in range(count)), key=lambda name: ring.distance("node-0", name))
    for name in names:
        c.taint(name, tainted=False)
    return [await c.boot(name) for name in names]


def reads(wire, node):
    return any(f"/{node.holder.node}" in path for _, path in wire.requests)


async def fenced(node):
    return {name for name, _ in await node.store.fences()}


@pytest.mark.parametrize(
    ("dead_for_s", "stands_s", "end"),
    [(0, 54, "the taint is removed"), (27, 27, "the Node is deleted"), (54, ROUND_S, "the taint is removed")],
)
def test_the_disk_is_free_after_the_taint_has_gone(kubernetes, time, dead_for_s, stands_s, end):
    """The node dies just after a look of its watcher, which is the worst moment."""

    async def scenario(c):
        watcher, dead = await in_ring_order(c, 2)
        time.run(watcher)
        await dead.must_take("a")
        await time.passes(ROUND_S)
        await dead.session.renew(budget_s=30)
        await time.passes(dead_for_s)
        c.taint("node-1")
        await time.passes(stands_s)
        c.taint("node-1", tainted=False) if "taint" in end else c.admin("DELETE", "/api/v1/nodes/node-1")
        await (await c.boot("newcomer")).must_take("a")

    play(kubernetes, scenario)


@pytest.mark.parametrize("what", ["an early taint", "a deleted Node", "a taint that it saw", "a taint while it runs"])
def test_nothing_else_is_recorded(kubernetes, time, what):
    async def scenario(c):
        watcher, other = await in_ring_order(c, 2)
        time.run(watcher)
        await other.must_take("a")
        if what == "an early taint":
            c.taint("node-1")
            await time.passes(TTL_S - 1)
            c.taint("node-1", tainted=False)
            await time.passes(TTL_S / 2)
        elif what == "a deleted Node":
            c.admin("DELETE", "/api/v1/nodes/node-1")
            await time.passes(2 * TTL_S)
        else:
            c.taint("node-1")
            await other.session.renew(budget_s=30)
            time.keepers += [other] * what.endswith("runs")
            await time.passes(2 * TTL_S)
        assert await fenced(watcher) == set()
        refused(await watcher.take("a"))

    play(kubernetes, scenario)


@pytest.mark.parametrize("dead_for_s", [0, 2 * TTL_S])
def test_a_node_that_went_off_under_a_taint_is_fenced_by_the_next_one(kubernetes, time, dead_for_s):
    async def scenario(c):
        watcher, dead = await in_ring_order(c, 2)
        time.run(watcher)
        await dead.must_take("a")
        c.taint("node-1")
        await dead.session.renew(budget_s=30)
        await time.passes(dead_for_s)
        await sweep(watcher)
        c.taint("node-1", tainted=False)
        await time.passes(ROUND_S)
        assert await fenced(watcher) == set()
        c.taint("node-1")
        await time.passes(ROUND_S if dead_for_s else 54)
        c.taint("node-1", tainted=False)
        await (await c.boot("newcomer")).must_take("a")

    play(kubernetes, scenario)


def test_a_failed_read_does_not_pause_the_watch_of_a_silent_node(kubernetes, time):
    async def no_nodes(_method, path, _payload, send):
        if "/api/v1/nodes/" in path:
            raise StoreUnavailable("no answer")
        return await send()

    async def scenario(c):
        watcher, _ = await in_ring_order(c, 2)
        time.run(watcher)
        await time.passes(54)
        c.taint("node-1")
        for c.wire(watcher).fate in (no_nodes, None):
            await time.passes(ROUND_S)
        assert "node-1" in await fenced(watcher)

    play(kubernetes, scenario)


def test_one_survivor_records_all_nodes_that_died_together(kubernetes, time):
    async def scenario(c):
        survivor, *dead = await in_ring_order(c, 8)
        time.run(survivor)
        await time.passes(ROUND_S)
        await time.passes(39)  # Kubernetes takes longer to call a node not ready
        for node in dead[1:]:
            c.taint(node.holder.node)
        await time.passes(45)
        assert await fenced(survivor) == {node.holder.node for node in dead[1:]}

    play(kubernetes, scenario)


def test_only_the_nearest_node_with_a_daemon_reads_a_dead_node(kubernetes, time):
    async def scenario(c):
        before, watcher, without_daemon, dead, after = await in_ring_order(c, 5)
        time.run(before, watcher, after)
        time.keepers.append(without_daemon)
        await time.passes(42)
        c.taint(dead.holder.node)
        wires = [c.wire(node) for node in time.daemons]
        await time.passes(45)
        assert await fenced(watcher) == {dead.holder.node}
        assert [reads(wire, dead) for wire in wires] == [False, True, False]

    play(kubernetes, scenario)


def test_nodes_that_are_gone_for_good_cost_nothing_until_one_returns(kubernetes, time):
    async def scenario(c):
        watcher, deleted, confirmed, off, holder = await in_ring_order(c, 5)
        time.run(watcher)
        wire = c.wire(watcher)

        async def watched_after(seconds):
            time.now_s += seconds
            await time.passes(ROUND_S)
            wire.requests.clear()
            await sweep(watcher)
            return [node for node in (deleted, confirmed, off, holder) if reads(wire, node)]

        await holder.must_take("a")
        await watcher.store.fence_confirm(confirmed.holder.node, confirmed.holder.boot_id, "root", force=True)
        for node in (deleted, holder):
            c.admin("DELETE", f"/api/v1/nodes/{node.holder.node}")
        await time.passes(ROUND_S)
        assert await watched_after(45) == [off, holder]
        assert await watched_after(600) == [holder]

        await deleted.session.renew(budget_s=30)
        for node in (deleted, holder):
            c.taint(node.holder.node)
        await time.passes(54)
        assert {deleted.holder.node, holder.holder.node} <= await fenced(watcher)

    play(kubernetes, scenario)


@pytest.mark.parametrize(("use", "is_watched"), [("data", True), ("system", False)])
def test_a_short_taint_counts_long_after_the_loss_of_a_node_that_used_a_data_disk(kubernetes, time, use, is_watched):
    async def scenario(c):
        watcher, dead = await in_ring_order(c, 2)
        time.run(watcher)
        await dead.store.publish(frozenset({"a", f"{USE}{use}:a"}), "p")
        for pause_s in (0, 900):
            time.now_s += pause_s
            await time.passes(2 * ROUND_S)
        c.taint("node-1")
        await time.passes(ROUND_S)
        assert await fenced(watcher) == ({"node-1"} if is_watched else set())

    play(kubernetes, scenario)


def test_the_free_disks_of_a_deleted_node_are_trimmed_although_nobody_retires_it(kubernetes, time, monkeypatch):
    monkeypatch.setattr(disk_leases, "MAX_LEFT", 1)

    async def scenario(c):
        watcher, deleted = await in_ring_order(c, 2)
        time.run(watcher)
        await unmounted(deleted, "theirs")
        c.admin("DELETE", "/api/v1/nodes/node-1")
        await time.passes(ROUND_S)
        time.now_s += 45
        await time.passes(ROUND_S)
        await unmounted(watcher, "ours")
        await sweep(watcher)
        assert c.names("diskleases") == ["ours"]

    play(kubernetes, scenario)


def test_a_read_for_the_metrics_does_not_watch_beside_a_round(kubernetes):
    """Each watch would forget the sessions that the other has just read."""

    async def scenario(c):
        node = await c.boot("node-1")
        wire = c.wire(node)

        async def fate(_method, path, _payload, send):
            if "/nodesessions?" in path:
                wire.fate = None
                wire.requests.clear()
                await sweep(node)
                assert not any("/nodesessions?" in path for _, path in wire.requests)
            return await send()

        wire.fate = fate
        await sweep(node)
        assert wire.fate is None

    play(kubernetes, scenario)


@pytest.mark.parametrize("edit", [{"v": 2}, {"beat": "many"}])
def test_a_session_that_cannot_be_read_hides_no_other(kubernetes, time, edit):
    async def scenario(c):
        watcher, damaged, dead = await in_ring_order(c, 3)
        time.run(watcher)
        c.admin("PATCH", f"nodesessions/{damaged.holder.node}", {"spec": edit})
        c.taint(dead.holder.node)
        await time.passes(45)
        assert c.admin("GET", f"nodesessions/{dead.holder.node}")["spec"]["fenced"]

    play(kubernetes, scenario)
