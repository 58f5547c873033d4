# SPDX-License-Identifier: GPL-2.0-or-later
"""A fencing succeeds only if the array refuses the node everywhere, and ``who`` names the node of each key."""

from __future__ import annotations

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest
from lab_reserving import LUN, P1, P2, TRANSPORTS, story

from enforcer.daemon.reservations import membership
from enforcer.daemon.reservations.evict_verbs import EvictVerbs
from enforcer.daemon.status.keys_verb import KeysVerb
from enforcer.daemon.status.readers import LayerReader
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Guarantee, NodeRecord
from enforcer.model.manager_names import entry
from enforcer.storage.reservations.keys import new_key
from enforcer.util.errors import EnforcerError, StoreUnavailable, UsageError

everywhere = pytest.mark.parametrize("by", TRANSPORTS)
ONE, TWO = {"node": "node-1"}, {"node": "node-2"}


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch):
    monkeypatch.setattr(membership, "WAIT_S", 0)


def store_of(node, called=None):
    world, called = node.world, called or {}

    async def nodes():
        holders = world.present.values()
        return tuple(NodeRecord(x, "", (entry(x.boot_id, called.get(x.node, "")),), True) for x in holders)

    async def leases():
        return tuple(map(world.witness().with_liveness, world.records.values()))

    return SimpleNamespace(nodes=nodes, leases=leases, rosters=node.store.rosters)


def agent(node, called=None):
    """``called``: Pacemaker's names of the nodes."""
    return EvictVerbs(node.reservations, store_of(node, called), node.luns)


async def cluster(world, by):
    """Two nodes with one cluster filesystem."""
    nodes = world.node("node-1", by), world.node("node-2", by)
    for node in nodes:
        assert await node.mount(mode=Mode.CW) == ""
    return nodes


@everywhere
@story
async def test_a_live_member_of_a_cluster_filesystem_is_evicted_after_its_writes_have_landed(world, by):
    one, two = await cluster(world, by)
    assert one.links[-1].write("old", lies=True) and not (await agent(two).status(ONE))["off"]
    told = await agent(two).evict(ONE)
    assert told == {**ONE, "off": True, "evicted": [LUN.lun], "open": {}} and world.array.written == ["old"]
    assert not any(one.writes()) and all(two.writes()) and list(world.holders()) == ["node-2"]
    before = world.array.changes()
    assert await agent(two).evict(ONE) == told == await agent(two).status(ONE) and world.array.changes() == before


@everywhere
@story
async def test_a_node_that_does_not_use_the_lun_evicts_its_holder_and_keeps_it_out(world, by):
    one, two = world.node("node-1", by), world.node("node-2", by)
    await one.mount()
    await agent(two).evict(ONE)
    await two.round()
    assert not any(one.writes())
    await one.umount()
    assert not (await agent(two).status(ONE))["off"] and await one.mount() == ""


@pytest.mark.parametrize("by", TRANSPORTS[:1])
@pytest.mark.parametrize(
    ("called", "asked"),
    [
        ({"node-1": "ring-1"}, {"node": "ring-1", "by_manager": True}),
        ({"node-1": "ring-1"}, {"node": "ring-1"}),
        ({"node-1": "ring-1"}, {"node": "node-1", "by_manager": True}),
        ({"node-1": "node-2", "node-2": "node-1"}, {"node": "node-2", "by_manager": True}),
        ({"node-1": "node-2", "node-2": "node-1"}, {"node": "node-1"}),  # as pcmk_host_map has translated it
    ],
    ids=str,
)
@story
async def test_a_node_is_evicted_by_either_of_its_names(world, by, called, asked):
    one, two = await cluster(world, by)
    assert (await agent(two, called).evict(asked))["node"] == "node-1"
    assert not any(one.writes()) and all(two.writes()) and (await agent(two, called).status(asked))["off"]


@pytest.mark.parametrize("by", TRANSPORTS[:1])
@story
async def test_a_name_that_fits_two_nodes_evicts_nobody(world, by):
    one, two = await cluster(world, by)
    with pytest.raises(EnforcerError, match="the name ring fits node-1 and node-2"):
        await agent(two, {"node-1": "ring", "node-2": "ring"}).evict({"node": "ring", "by_manager": True})
    assert all(one.writes()) and all(two.writes())


@everywhere
@story
async def test_of_two_nodes_that_fence_each_other_one_succeeds(world, by):
    one, two = await cluster(world, by)
    ends = await asyncio.gather(agent(one).evict(TWO), agent(two).evict(ONE), return_exceptions=True)
    won = [not isinstance(end, EnforcerError) for end in ends]
    assert sorted(won) == [False, True] and [any(one.writes()), any(two.writes())] == won
    with pytest.raises(EnforcerError, match="this node was evicted"):
        await (agent(two).evict(ONE) if won[0] else agent(one).evict(TWO))


@story
async def test_an_abort_without_an_answer_is_no_proof_on_nvme(world):
    _, two = await cluster(world, "nvme")
    world.array.loses.add("abort")
    for said in ("status|broke", "no abort has shown"):
        with pytest.raises(EnforcerError, match=said):
            await agent(two).evict(ONE)
    assert not (await agent(two).status(ONE))["off"] and "node-1" in world.holders()


@story
async def test_a_node_is_on_again_if_the_array_forgets_and_is_evicted_again(world):
    one, two = world.node("node-1"), world.node("node-2")
    await one.mount()
    await agent(two).evict(ONE)
    world.array.forget()
    assert (await agent(two).status(ONE))["open"] == {LUN.lun: "it has no reservation"}
    assert (await agent(two).evict(ONE))["off"] and not any(one.writes())


@story
async def test_a_use_without_a_reservation_fails_the_fencing(world):
    one, two = world.node("node-1", named=""), world.node("node-2")
    await one.mount()
    with pytest.raises(EnforcerError, match="node-1 uses it without a reservation"):
        await agent(two).evict(ONE)
    two = world.node("node-3", named="other-*")
    with pytest.raises(EnforcerError, match="reservation does not name it"):
        await agent(two).evict(ONE)
    assert world.array.changes() == []


@story
async def test_a_cluster_filesystem_of_this_node_must_refuse_a_node_that_has_no_lease(world):
    world.node("node-1")
    await (two := world.node("node-2")).mount(mode=Mode.CW)
    assert (await agent(two).evict(ONE))["open"] == {}
    world.array.keys["stranger"] = 0x1234
    with pytest.raises(EnforcerError, match="the key 0x1234 may write there"):
        await agent(two).evict(ONE)
    world.array.forget()
    with pytest.raises(EnforcerError, match="it has no reservation"):
        await agent(two).evict(ONE)


@story
async def test_a_node_that_only_reads_has_nothing_to_lose(world):
    one, two = world.node("node-1"), world.node("node-2")
    world.hold(one.me, LUN, Guarantee.NONE, Mode.PR)
    world.hold(one.me, ResourceId(WISHES, ("x",)), Guarantee.NONE)
    assert await agent(two).evict(ONE) == {**ONE, "off": False, "evicted": [], "open": {}}


@story
async def test_a_fencing_that_a_separate_gateway_is_sure_to_fail_evicts_from_no_lun(world):
    one, two = world.node("node-1"), world.node("node-2")
    assert await one.mount() == ""
    world.hold(two.me, ResourceId("wwn-b"), Guarantee.NONE, Mode.CW)
    two.luns.missed.pairs.add(("wwn-b", "node-1"))
    with pytest.raises(EnforcerError, match="wwn-b: the storage keeps separate reservations"):
        await agent(two).evict(ONE)
    assert all(one.writes())


@story
async def test_a_fencing_that_an_unreserved_use_is_sure_to_fail_evicts_from_no_lun(world):
    one, two = world.node("node-1"), world.node("node-2")
    assert await one.mount() == ""
    world.hold(one.me, ResourceId("wwn-b"), Guarantee.NONE)
    with pytest.raises(EnforcerError, match="not evicted from wwn-b"):
        await agent(two).evict(ONE)
    assert all(one.writes())


@story
async def test_a_fencing_that_cannot_be_done_says_why(world):
    one, plain = world.node("node-1"), world.node("node-2", named="")
    for asking, error in (
        (agent(one).evict({"node": "node1.example"}), "knows no node"),
        (agent(one).evict(ONE), "cannot evict itself"),
        (agent(one).evict({}), "a node is needed"),
        (agent(plain).evict(ONE), "reserves no LUN"),
        (agent(plain).status({}), "reserves no LUN"),
    ):
        with pytest.raises(EnforcerError, match=error):
            await asking
    assert await agent(one).status({}) == {}
    one.cut_off = True
    with pytest.raises(StoreUnavailable):
        await agent(one).status({})


async def keys(node, **request):
    """The type, and for each key its node, role, and whether it is foreign, is registered and holds."""
    with closing(LayerReader(node.name, node.disks)) as looking:
        told = await KeysVerb(node.devices.catalogue, node.reservations, store_of(node), looking).answer(request)
    fields = ("node", "role", "foreign", "registered", "holds")
    return [(lun["type"], [tuple(map(key.get, fields)) for key in lun["keys"]]) for lun in told["reservations"]]


@everywhere
@story
async def test_the_who_command_shows_the_node_of_each_key(world, by):
    one, two, three = (world.node(f"node-{number}", by) for number in (1, 2, 3))
    assert await keys(three) == await keys(three, luns=[LUN.lun]) == []
    await one.mount(P1)
    await two.mount(P2)
    await agent(two).evict(ONE)
    world.array.keys |= {"stranger": 0x1234, "left over": new_key("node-3")}
    assert await keys(three) == [
        (
            "WEAR",
            [
                ("node-1", "evicted", False, False, False),
                ("node-2", "writer", False, True, True),
                ("node-3", "", False, True, True),
                ("", "", True, True, True),
            ],
        )
    ]


@story
async def test_the_who_command_shows_the_keys_without_the_store_or_a_path_and_the_roster_without_any_path(world):
    one = world.node("node-1", "map")
    await one.mount()
    one.cut_off = one.links[0].down = True
    assert await keys(one) == [("WERO", [("node-1", "", False, True, True)])]
    one.cut_off, one.links[1].down = False, True
    assert await keys(one) == [("", [("node-1", "writer", False, None, None)])]
    with pytest.raises(UsageError):
        await keys(one, luns="all")
