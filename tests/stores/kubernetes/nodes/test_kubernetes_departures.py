# SPDX-License-Identifier: GPL-2.0-or-later
"""A node whose Node is deleted is retired if it was fenced or drained. The tests move the clock of the nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_asking import play
from lab_block_nodes import released_node
from lab_kubernetes import refused, sweep
from released_versions import V0_5

from enforcer.daemon.checks.mark_owners import OwnerFacts
from enforcer.model import node_state
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.disk_facts import ANY_LUN, PublishedFacts, UnleasedUse
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import UNREPORTED
from enforcer.model.node_state import GateState, GuardLevel, LunGuard, NodeState
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.kubernetes import rebuild
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.departures import NodeRetirer
from enforcer.util.errors import EnforcerError, LeaseLost, StoreUnavailable
from tests.stores.kubernetes.test_kubernetes_restore import report
from tests.stores.kubernetes.test_kubernetes_watch import TTL_S, Time, reads


@pytest.fixture
def time(kubernetes, monkeypatch):
    return Time(kubernetes, monkeypatch)


def system_on(lun):
    return frozenset({UnleasedUse(ResourceId(lun, ("part1",)), system=True)})


async def tell(node, *luns, state=None, guard=GuardLevel.OFF, **more):
    """Publish as a node that enforces and uses nothing, unless the arguments say otherwise."""
    said = NodeState(node.holder.boot_id, guards=dict.fromkeys(luns, LunGuard(guard)))
    written = node_state.write(replace(said, **state or {}), luns)
    told = PublishedFacts(frozenset(luns), version="0.5.0", state=written, unleased=frozenset())
    await node.store.publish(replace(told, **more).entries(), "p")


async def joined(c, name, *luns, **more):
    c.taint(name, tainted=False)
    node = await c.boot(name)
    await tell(node, *luns, **more)
    return node


def delete_nodes(c, *nodes):
    for node in nodes:
        c.admin("DELETE", f"/api/v1/nodes/{node.holder.node}")


async def fence(by, node):
    await by.store.fence_confirm(node.holder.node, node.holder.boot_id, "root", force=True)


async def watch_for(time, seconds):
    """Let the running nodes time the silence of the others, without the rounds in between."""
    await time.passes(ROUND_S)
    time.now_s += seconds
    for node in time.keepers:
        await node.session.renew(budget_s=30)
    await time.passes(ROUND_S)
    for node in time.daemons:
        await sweep(node)
    time._cluster.wait_for_cache("nodesessions", "nodedisks", "/api/v1/nodes")


def departures(node, said=None):
    return NodeRetirer(node.store.api, node.holder, node.store.readiness, (said if said is not None else []).append)


async def known(node):
    return {each.holder.node for each in await node.store.nodes()}


async def excused_names(node):
    facts = OwnerFacts(node.store, node.holder.node)
    return set(await facts.silences((), (), await facts.peers(), [], []))


def test_a_drained_node_is_retired_after_a_ttl_and_its_session_stays(kubernetes, time):
    async def scenario(c):
        stays, drained = await joined(c, "stays"), await joined(c, "drained", "a", uses=system_on("root"))
        await stays.store.publish(frozenset({"a"}), "p")
        time.run(stays)
        delete_nodes(c, drained)
        said = []
        await watch_for(time, TTL_S - 2 * ROUND_S)
        await departures(stays, said).scan()
        assert await known(stays) == {"stays", "drained"}

        await watch_for(time, 2 * ROUND_S)
        await departures(stays, said).scan()
        assert said == ["drained is retired: its Node was deleted, and it is silent and had nothing in use"]
        assert await known(stays) == {each.holder.node for each in await (await sweep(stays)).nodes()} == {"stays"}
        assert (c.names("nodesessions"), c.names("nodedisks")) == (["drained", "stays"], ["stays"])

        assert not await excused_names(stays)
        await fence(stays, drained)
        assert await excused_names(stays) == {"drained"}

    play(kubernetes, scenario)


def test_a_node_that_is_long_silent_can_be_retired_in_the_round_after_the_deletion(kubernetes, time):
    """Its watcher has timed the silence, and a node that joins may become the watcher at any moment."""

    async def scenario(c):
        stays, drained, holder = [await joined(c, name) for name in ("stays", "drained", "holder")]
        await holder.must_take("a")
        time.run(stays)
        await watch_for(time, 45)
        delete_nodes(c, drained, holder)
        await time.passes(ROUND_S)
        assert await departures(stays).retire("drained")
        wire = c.wire(stays)
        await time.passes(ROUND_S)
        assert not any("/diskleases?" in path for _, path in wire.requests), "only a sweep looks for leases again"

    play(kubernetes, scenario)


def test_a_fenced_node_is_retired_with_its_leases_once_its_node_is_deleted_and_stays_barred(kubernetes, time):
    async def scenario(c):
        uses = frozenset({UnleasedUse(ResourceId("b"), system=False)})
        stays, dead = await joined(c, "stays"), await joined(c, "dead", "a", "b", uses=uses, host="ip-10-0-0-7")
        await dead.must_take("a")
        time.run(stays)
        c.taint("dead")
        await watch_for(time, 45)
        await watch_for(time, 600)
        await departures(stays).scan()
        assert await known(stays) == {"stays", "dead"}

        delete_nodes(c, dead)
        c.wait_for_cache()
        await departures(stays).scan()
        assert await known(stays) == {"stays"} and await stays.store.leases() == ()
        assert await excused_names(stays) == {"dead", "ip-10-0-0-7"}
        with pytest.raises(LeaseLost, match="confirmed fenced"):
            await dead.session.renew(budget_s=30)

    play(kubernetes, scenario)


def test_no_node_is_retired_that_may_still_write(kubernetes, time):
    async def scenario(c):
        stays = await joined(c, "stays", "san-boot")
        told = {
            "data-use": {"uses": frozenset({UnleasedUse(ResourceId("data-use"), system=False)})},
            "use-without-its-lease": {"unleased": frozenset({"use-without-its-lease"})},
            "scan-not-ended": {"unleased": frozenset({ANY_LUN})},
            "before-0-5": {"unleased": None},
            "detached": {"state": {"gate": GateState.OFF}},
            "unpinned": {"state": {"gate": GateState.UNPINNED}},
            "only-records": {"state": {"mode": "audit"}},
            "rule-in-audit": {"guard": GuardLevel.AUDIT},
            "state-of-another-boot": {"state": {"boot_id": "earlier"}},
            "system-seen-elsewhere": {"uses": system_on("san-boot")},
        }
        others = ("writer", "reader", "conflict", "runs", "recreated", "rebooted", "replaced", "malformed", "drained")
        nodes = {name: await joined(c, name, name, **told.get(name, {})) for name in (*told, *others)}
        await nodes["writer"].must_take("writer")
        await nodes["reader"].must_take("reader", mode=Mode.PR)
        await nodes["conflict"].store.publish_conflicts(
            [DoubleUse("conflict", "boot-of-conflict", ResourceId("x"), "in use", ())]
        )
        for name in ("rebooted", "replaced"):  # the next boot publishes nothing
            await nodes[name].crash()
            c.crashed.clear()
            c.admin("PATCH", f"nodesessions/{name}", {"spec": {"boot": "next", "ttl": TTL_S}})
        await stays.store.fence_confirm("replaced", "next", "root", force=True)
        nodes["reinstalled"] = await joined(c, "reinstalled", "own", uses=system_on("own"))
        successor = await joined(c, "successor", "own", uses=system_on("own"))
        c.admin("PATCH", "nodedisks/malformed", {"spec": {"copies": 1}})
        time.run(stays)
        time.keepers += [nodes["runs"], successor]
        delete_nodes(c, *nodes.values())
        for _ in range(4):  # a watcher widens its view step by step
            await watch_for(time, 45)
        c.taint("recreated", tainted=False)
        for name in nodes:
            if name == "malformed":
                with pytest.raises(StoreUnavailable, match="cannot be read"):
                    await departures(stays).retire(name)
            else:
                await departures(stays).retire(name)
        assert nodes.keys() - await known(stays) == {"drained", "reinstalled"}
        refused(await stays.take("writer"))

    play(kubernetes, scenario)


def test_the_fencing_of_a_namesake_frees_no_lease_of_the_machine_before(kubernetes, time):
    async def scenario(c):
        stays, first = await joined(c, "stays"), await joined(c, "twice", "a")
        await first.must_take("a")
        c.admin("DELETE", "nodedisks/twice")
        c.admin("PATCH", "nodesessions/twice", {"spec": {"boot": "next"}})
        await stays.store.fence_confirm("twice", "next", "root", force=True)
        time.run(stays)
        delete_nodes(c, first)
        await watch_for(time, 45)
        assert not await departures(stays).retire("twice")
        refused(await stays.take("a"))
        await fence(stays, first)
        await watch_for(time, 45)
        assert await departures(stays).retire("twice")

    play(kubernetes, scenario)


@pytest.mark.parametrize("what", ["it renews", "its Node is created", "the store is stopped", "this node was away"])
def test_a_retirement_yields_at_the_last_moment(kubernetes, time, what):
    async def scenario(c):
        stays, drained = await joined(c, "stays"), await joined(c, "drained", "a")
        time.run(stays)
        delete_nodes(c, drained)
        await watch_for(time, 45)
        wire = c.wire(stays)

        async def fate(_method, path, _payload, send):
            if "/diskleases?" in path:
                wire.fate = None
                if what == "it renews":
                    await drained.session.renew(budget_s=30)
                elif what == "its Node is created":
                    c.taint("drained", tainted=False)
                elif what == "the store is stopped":
                    await drained.store._parts.stops.stop("it was restored")
                else:
                    stays.store.readiness.join_s = 600
            return await send()

        wire.fate = fate
        await departures(stays).scan()
        assert wire.fate is None
        assert "drained" in c.names("nodedisks") and "retired" not in c.admin("GET", "nodesessions/drained")["spec"]

    play(kubernetes, scenario)


def test_a_retirement_that_was_cut_short_is_finished(kubernetes, time):
    async def scenario(c):
        stays, drained = await joined(c, "stays"), await joined(c, "drained", "a")
        time.run(stays)
        delete_nodes(c, drained)
        await watch_for(time, 45)

        async def fate(method, _path, _payload, send):
            return (500, b"{}") if method == "DELETE" else await send()

        c.wire(stays).fate = fate
        await departures(stays).scan()
        assert "drained" in c.names("nodedisks")
        c.wire(stays).fate = None
        c.wait_for_cache()
        await departures(stays).scan()
        assert await known(stays) == {"stays"}

    play(kubernetes, scenario)


def test_a_retired_node_that_was_only_cut_off_and_its_successor_find_each_other(kubernetes, time):
    async def scenario(c):
        stays, away = await joined(c, "stays"), await joined(c, "away", "a")
        time.run(stays)
        delete_nodes(c, away)
        await watch_for(time, 45)
        assert await departures(stays).retire("away")
        await tell(stays, "a")
        await stays.must_take("b")

        await away.session.renew(budget_s=30)
        for node in (away, stays):
            c.wait_for_cache("nodedisks")
            assert {each.holder.node for each in await (await sweep(node)).nodes()} == {"stays", "away"}
        assert not await departures(stays).retire("away")
        refused(await away.take("b"))
        await away.must_take("c")

    play(kubernetes, scenario)


def test_one_node_handles_each_that_has_left_and_covers_for_dead_nodes_and_those_of_0_5(kubernetes, time):
    async def scenario(c):
        names = sorted((f"node-{n}" for n in range(5)), key=lambda name: ring.distance("node-0", name))
        first, dead, drained, last = [await joined(c, name) for name in names if name != names[2]]
        await dead.must_take("a")
        time.run(first, last)
        delete_nodes(c, drained)
        looks = [departures(first), departures(last)]
        async with released_node(c, names[2], TTL_S, V0_5) as old:
            for each in looks:
                await each.scan()
            for _ in range(3):
                await watch_for(time, 45)
            await old("renew")
            wires = [c.wire(first), c.wire(last)]
            for each in reversed(looks):
                await each.scan()
            assert [reads(wire, drained) for wire in wires] == [True, False]
            assert drained.holder.node not in await old("nodes")
            assert await old("take", "b", "EX") == ""

    play(kubernetes, scenario)


def test_a_node_that_was_confirmed_off_for_a_rebuild_is_retired_unless_it_has_renewed_since(
    kubernetes, time, monkeypatch
):
    monkeypatch.setattr(rebuild, "SLACK_S", -1000)

    async def scenario(c):
        uses = frozenset({UnleasedUse(ResourceId("a"), system=False)})
        stays, off, back = [await joined(c, x, "a", uses=uses, host=f"{x}-host") for x in ("stays", "off", "back")]
        time.run(stays)
        delete_nodes(c, off, back)
        await stays.store._parts.stops.stop("it was restored")
        await report(stays)
        stop = (await stays.store._parts.stops.read()).stop
        for name in ("off", "back"):
            await stays.store.fence_confirm(name, UNREPORTED + stop, "root", force=True)
        await stays.store.rebuilder().rebuild(force=False)
        await back.session.renew(budget_s=30)
        for _ in range(2):
            await watch_for(time, 45)
        await departures(stays).scan()
        assert await known(stays) == {"stays", "back"}
        excused = await excused_names(stays)
        assert "off-host" in excused and "back-host" not in excused

    play(kubernetes, scenario)


def test_the_other_names_of_a_retired_node_do_not_pass_to_its_successor(kubernetes, time):
    async def scenario(c):
        stays, drained = await joined(c, "stays"), await joined(c, "gone", host="first-machine")
        time.run(stays)
        delete_nodes(c, drained)
        await watch_for(time, 45)
        assert await departures(stays).retire("gone")
        successor = await c.boot("gone", boot="another", after=(), opens=False)
        await successor.session._sessions.get("gone")
        time.now_s += 45
        await successor.session.open()
        await fence(stays, successor)
        await stays.store.retire("gone")
        assert not any("first-machine" in peer.names for peer in await OwnerFacts(stays.store, "stays").peers())

    play(kubernetes, scenario)


@pytest.mark.parametrize("count", [6, pytest.param(200, marks=pytest.mark.soak)])
def test_nodes_that_have_come_and_gone_cost_no_request_and_no_rebuild_asks_for_them(
    kubernetes, time, monkeypatch, count
):
    monkeypatch.setattr(rebuild, "SLACK_S", -1000)

    async def scenario(c):
        stays, holder = await joined(c, "stays"), await joined(c, "holder")
        await holder.must_take("held")
        time.run(stays)
        delete_nodes(c, holder)
        looks, wire = departures(stays), c.wire(stays)

        async def requests():
            """Count those for a volume that is attached, leased and given back, and those of a sweep and a look."""
            await watch_for(time, 45)
            await looks.scan()
            c.wait_for_cache("nodesessions", "nodedisks")
            wire.requests.clear()
            await tell(stays, "a", guard=GuardLevel.ENFORCE)
            granted = await stays.must_take("a")
            assert not await stays.store.has_unleased_uses(["a"])
            owners = OwnerFacts(stays.store, "stays")  # for a disk with another node's mark
            await owners.silences((), (), await owners.peers(), [], [])
            for_grant = len(wire.requests)
            await sweep(stays)
            await looks.scan()
            in_all = len(wire.requests)
            await stays.give(granted.token, "a")
            await tell(stays)
            return for_grant, in_all

        await requests()
        before = await requests()
        for begin in range(0, count, 20):
            for number in range(begin, min(count, begin + 20)):
                node = await joined(
                    c, f"node-{number}", "a", guard=GuardLevel.ENFORCE, uses=system_on(f"root-{number}")
                )
                await node.give((await node.must_take("a")).token, "a")
                delete_nodes(c, node)
                await node.store.close()
            for _ in range(20):  # without the rounds in between, a watcher widens its view slowly
                await watch_for(time, 45)
                await looks.scan()
                if len(c.names("nodedisks")) == 2:
                    break
        after = await requests()
        assert after[0] <= before[0] and after[1] <= before[1], (before, after)
        assert len(c.names("nodesessions")) == count + 2

        await stays.store._parts.stops.stop("it was restored")
        await report(stays)
        with pytest.raises(EnforcerError, match="no report from holder, and a node without"):
            await stays.store.rebuilder().rebuild(force=False)

    play(kubernetes, scenario)
