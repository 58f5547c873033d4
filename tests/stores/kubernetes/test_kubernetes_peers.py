# SPDX-License-Identifier: GPL-2.0-or-later
"""A round reads few other nodes, and still finds one that does not enforce. The tests move the nodes' clock."""

from __future__ import annotations

import random
import time
from types import SimpleNamespace

import pytest
from lab_asking import play
from lab_block_nodes import released_node
from lab_kubernetes import sweep
from lab_states import entries

from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.health import peers
from enforcer.model.node_state import GateState, GuardLevel, LunGuard
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.stores.kubernetes import preflight
from enforcer.stores.kubernetes.nodes import absences, neighbours, ring
from enforcer.stores.kubernetes.own_record import SEES
from enforcer.util.clock import boot_ns

ENFORCE = GuardLevel.ENFORCE
AUDIT = GuardLevel.AUDIT


class Site:
    """Nodes with a Node each, in the order of the ring."""

    def __init__(self, cluster, patch):
        self.cluster = cluster
        self.nodes = []
        self.ahead_s = 0
        cluster.ttl_s = 600
        for module in (absences, neighbours):
            patch.setattr(module, "boot_ns", lambda: boot_ns() + self.ahead_s * 10**9)

    async def boot(self, count, **guards):
        for name in sorted((f"node-{n}" for n in range(count)), key=lambda name: ring.distance("node-0", name)):
            self.cluster.taint(name, tainted=False)
            self.nodes.append(await self.cluster.boot(name))
            await tell(self.nodes[-1], **guards)
        await self.settle()
        return list(self.nodes)

    async def sweeps(self, times=1, after_s=0):
        for _ in range(times):
            self.ahead_s += after_s
            for node in self.nodes:
                self.cluster.wait_for_cache("nodedisks")
                await sweep(node)

    async def settle(self):
        """Let all telling end."""
        await self.sweeps(2, after_s=80)

    async def stop(self, node):
        self.nodes.remove(node)
        await node.crash()

    async def findings(self):
        """What each running node finds about the others now."""
        return [await findings(node) for node in self.nodes]

    async def close(self):
        await self.cluster.close()


@pytest.fixture
def site(kubernetes, monkeypatch):
    return Site(kubernetes, monkeypatch)


async def tell(node, gate=GateState.ON, **guards):
    await node.store.publish(entries(node.holder.boot_id, gate, **guards), "p")


async def findings(node):
    found = peers.peers_from_records(await node.store.as_peers(await (await node.store.take_nearby_snapshot()).nodes()))
    (me,) = (each for each in found if each.node == node.holder.node)
    return {(x.code, x.subject) for x in peers.findings_for_node(me, (each for each in found if each is not me))}


def test_in_one_sweep_each_node_finds_a_node_that_does_not_enforce_and_then_the_next_one(site):
    async def scenario(_):
        first, _, third, *_ = nodes = await site.boot(5, a=ENFORCE)
        names = [node.holder.node for node in nodes]
        assert await site.findings() == [set()] * 5
        await tell(first, a=AUDIT)
        await site.sweeps()
        assert await site.findings() == [{("unguarded-here", names[0])}, *[{("peer-unguarded", names[0])}] * 4]

        await site.settle()
        await tell(third, a=AUDIT)
        assert len((await third.store._parts.own.read()).tells) == 1, "only the first one knows no other such node"
        await tell(first, a=ENFORCE)
        await site.sweeps()
        assert [await findings(node) for node in nodes if node is not third] == [{("peer-unguarded", names[2])}] * 4

        await tell(third, a=ENFORCE)
        site.nodes.remove(first)
        await tell(first, GateState.OFF, a=ENFORCE)  # as enforcerd --detach, after which it does no more
        await site.sweeps()
        assert await site.findings() == [{("peer-unguarded", names[0])}] * 4

    play(site, scenario)


def test_in_one_sweep_each_node_learns_of_a_node_that_could_not_take_over(site):
    async def heard(node):
        return {
            x.node
            for x in peers.peers_from_records(await (await node.store.take_nearby_snapshot()).nodes())
            if x.obstacles
        }

    async def scenario(_):
        holder, _, standby, *_ = nodes = await site.boot(5, a=ENFORCE)
        obstacle = Obstacle("a/p1", holder.holder.node, ObstacleCause.POLICY)
        await standby.store.publish(entries(standby.holder.boot_id, obstacles=(obstacle,), a=ENFORCE), "p")
        await site.sweeps()
        assert [await heard(node) for node in nodes] == [{standby.holder.node}] * 5
        assert await site.findings() == [set()] * 5
        await tell(standby, a=ENFORCE)
        await site.sweeps()
        assert [await heard(node) for node in nodes] == [set()] * 5

    play(site, scenario)


def test_a_new_node_reads_whether_the_running_ones_only_record(site, monkeypatch):
    async def others():
        return PeerRecords("new", await preflight.live_nodes(site.cluster.access_of("new")), ())

    async def scenario(_):
        first, _ = await site.boot(2, a=AUDIT)
        assert (await others()).all_on_trial()
        await tell(first, a=ENFORCE)
        assert (found := await others()).live == ["node-0", "node-1"] and not found.all_on_trial()
        monkeypatch.setattr(preflight, "time", SimpleNamespace(time=lambda: time.time() + 3600))
        assert (await others()).live == []

    play(site, scenario)


def test_a_node_leaves_publishing_to_another_until_that_one_has_changed_back(site):
    async def scenario(_):
        first, second, *others = await site.boot(4, a=ENFORCE)
        for node in (first, second):
            await tell(node, a=AUDIT)
        assert (await second.store._parts.own.read()).tells == {first.holder.node}
        await tell(first, a=ENFORCE)
        site.nodes = [second, *others]
        await site.sweeps()
        assert [await findings(node) for node in others] == [{("peer-unguarded", second.holder.node)}] * 2

    play(site, scenario)


def test_a_detached_node_leaves_publishing_to_nobody(site):
    async def scenario(_):
        first, second, *others = await site.boot(4, a=ENFORCE)
        for node in (first, second):
            await tell(node, GateState.OFF, a=ENFORCE)
        await tell(first, a=ENFORCE)
        site.nodes = [first, *others]  # no daemon runs on the second one, which could see that change
        await site.sweeps()
        assert await site.findings() == [{("peer-unguarded", second.holder.node)}] * 3

    play(site, scenario)


def test_a_node_does_not_leave_publishing_to_a_deleted_one(site):
    async def scenario(_):
        deleted, audit, *others = await site.boot(4, a=ENFORCE)
        await tell(deleted, a=AUDIT)
        await site.stop(deleted)
        site.cluster.admin("DELETE", f"/api/v1/nodes/{deleted.holder.node}")
        await site.sweeps()
        await tell(audit, a=AUDIT)
        await site.sweeps()
        assert [await findings(node) for node in others] == [{("peer-unguarded", audit.holder.node)}] * 2

    play(site, scenario)


def test_each_node_finds_a_daemon_that_only_records_on_a_partition_under_the_same_policy(site):
    async def scenario(_):
        audit, *others = await site.boot(3, a=LunGuard(GuardLevel.OFF, ((("p1",), ENFORCE),)))
        await tell(audit, a=LunGuard(GuardLevel.OFF, ((("p1",), AUDIT),)))
        await site.sweeps()
        assert [await findings(node) for node in others] == [{("peer-unguarded", audit.holder.node)}] * 2

    play(site, scenario)


def test_a_neighbour_that_changes_between_its_read_and_a_list_hides_no_other(site, monkeypatch):
    async def scenario(_):
        guard, mended, audit = await site.boot(3, a=ENFORCE)
        for node in (mended, audit):
            await tell(node, a=AUDIT, b=ENFORCE)
        await tell(audit, a=AUDIT)
        await site.sweeps()
        await site.settle()
        own = guard.store._parts.own
        others = own.list_records

        async def list_late(relation, *args, **more):
            if relation == SEES:
                monkeypatch.setattr(own, "list_records", others)
                await tell(mended, a=ENFORCE, b=ENFORCE)
            return await others(relation, *args, **more)

        monkeypatch.setattr(own, "list_records", list_late)
        await tell(guard, a=ENFORCE, b=ENFORCE)
        await site.sweeps()
        assert await findings(guard) == {("peer-unguarded", audit.holder.node)}

    play(site, scenario)


def test_a_silent_node_does_not_hide_those_that_guard_from_one_that_does_not(site):
    async def scenario(_):
        audit, dead, _ = await site.boot(3, a=ENFORCE)
        await tell(audit, a=AUDIT)
        await site.stop(dead)
        await site.sweeps()
        assert await findings(audit) == {("unguarded-here", audit.holder.node)}

    play(site, scenario)


def test_each_node_knows_whether_its_luns_are_protected_while_all_change(site):
    chance = random.Random(63)

    async def scenario(_):
        nodes = await site.boot(5)
        guards = [{} for _ in nodes]
        for _ in range(4):
            for n in chance.choices(range(5), k=4):
                guards[n] = {
                    x: chance.choice([ENFORCE, ENFORCE, AUDIT, GuardLevel.OFF]) for x in chance.sample("abc", 2)
                }
                await tell(nodes[n], **guards[n])
            await site.sweeps(2, after_s=chance.choice([0, 60]))
            for node, mine in zip(nodes, guards, strict=True):
                found = peers.peers_from_records(await (await node.store.take_nearby_snapshot()).nodes())
                heard = {
                    (x, y.whole) for each in found if each.node != node.holder.node for x, y in each.guards.items()
                }
                true = {each for theirs in guards if theirs is not mine for each in theirs.items() if each[0] in mine}
                assert true <= heard

    play(site, scenario)


def test_each_node_finds_a_node_of_a_release_which_knows_nothing_of_states(site):
    async def scenario(_):
        await site.boot(3, a=ENFORCE)
        async with released_node(site.cluster, "old") as old:
            await old("sweep", "a")
            await site.sweeps()
            assert await site.findings() == [{("peer-too-old", "old")}] * 3
            await old("sweep", "a")
            assert len(await old("sweep", "a")) == 2, "it stops telling, and keeps one neighbour"

    play(site, scenario)


def test_each_node_finds_a_silent_node_until_its_node_is_deleted_and_then_the_next_one(site):
    async def scenario(_):
        _, dead, hidden, *_ = await site.boot(5, a=ENFORCE)
        for node in (dead, hidden):
            await site.stop(node)
        for node in (dead, hidden):
            await site.sweeps(2, after_s=100)
            assert await site.findings() == [{("peer-silent", node.holder.node)}] * 3
            site.cluster.admin("DELETE", f"/api/v1/nodes/{node.holder.node}")
            await site.sweeps(3, after_s=100)
        assert await site.findings() == [set()] * 3

    play(site, scenario)


def test_a_deleted_node_hides_no_other_and_counts_only_if_it_was_detached(site):
    async def scenario(_):
        guard, deleted, audit, detached = await site.boot(4, a=ENFORCE, b=ENFORCE)
        for node in (deleted, audit):
            await tell(node, a=AUDIT)
        await tell(detached, GateState.OFF, b=ENFORCE)
        await site.sweeps()
        for node in (deleted, detached):
            await site.stop(node)
            site.cluster.admin("DELETE", f"/api/v1/nodes/{node.holder.node}")
        await site.sweeps()
        assert await findings(guard) == {("peer-unguarded", node.holder.node) for node in (audit, detached)}

    play(site, scenario)


def test_a_node_that_was_away_finds_what_was_published_for_it_in_its_absence(site):
    async def scenario(_):
        away, _, audit, _ = await site.boot(4, a=ENFORCE)
        site.nodes.remove(away)
        await tell(audit, a=AUDIT)
        await site.settle()
        assert not (await audit.store._parts.own.read()).tells
        site.nodes = [away]
        await site.sweeps(2, after_s=2)
        assert await findings(away) == {("peer-unguarded", audit.holder.node)}

    play(site, scenario)


def test_a_lun_that_moves_on_leaves_no_finding_and_a_first_snapshot_knows_a_silent_node(site):
    async def scenario(_):
        one, two = await site.boot(2)
        await tell(one, a=AUDIT)
        await tell(two, a=ENFORCE)
        await tell(one)
        await site.sweeps()
        assert await site.findings() == [set(), set()]

        site.cluster.admin("PATCH", f"nodesessions/{one.holder.node}", {"spec": {"renewed": "2020-01-01T00:00:00Z"}})
        new = await site.cluster.boot("new")
        records = await new.store.nodes()
        assert all(record.live for record in records), "no lease goes by the wall clock"

        async def fail(*_):
            return 500, b"{}"

        site.cluster.wire(new).fate = fail  # a finding needs no answer about the Node
        assert [x.holder for x in await new.store.as_peers(records) if not x.live] == [one.holder]

    play(site, scenario)
