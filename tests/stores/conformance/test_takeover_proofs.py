# SPDX-License-Identifier: GPL-2.0-or-later
"""In every shared store, a node can tell which of its leases were taken over, also after the new holder has left."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster, Node

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.takeovers.lease_notes import LeaseNote, LeaseNotes
from enforcer.daemon.takeovers.takeover_proof import find_taken_over
from enforcer.model.disks.resource import ResourceId
from enforcer.stores.interface import read_nearby_snapshot

SHARED = pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
HELD = ("a", "b/p1", "b/p2", "c")


async def holder_of_all(c: Cluster, place: Path) -> tuple[Node, LeaseNotes]:
    node, notes = await c.boot("node-1", boot="boot-1"), LeaseNotes(place / "notes", "boot-1")
    for name in HELD:
        notes.put(ResourceId.parse(name), LeaseNote((await node.must_take(name)).token))
    return node, notes


async def proven(node: Node, notes: LeaseNotes, reader: Node | None = None) -> set[str]:
    client = LeaseClient((reader or node).store, node.holder, lambda: None, multi_attached=None)
    return set(map(str, await find_taken_over(client, notes, list(notes.leases))))


async def give_back(node: Node, name: str) -> None:
    await node.store.release(frozenset({ResourceId.parse(name)}), (await node.must_take(name)).token)


@SHARED
def test_after_a_wrong_confirmation_it_names_only_what_another_node_has_taken(cluster: Cluster, tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        (one, notes), two = await holder_of_all(c, tmp_path), await c.boot("node-2")
        await give_back(two, "b/p3")
        assert await proven(one, notes) == set()
        await two.store.fence_confirm("node-1", "boot-1", "the test", force=True)
        assert await proven(one, notes) == set()
        await two.must_take("a")
        await give_back(two, "b/p1")
        assert await proven(one, notes) == {"a", "b/p1"}

    play(cluster, scenario)


@SHARED
def test_it_names_what_a_copy_of_the_machine_has_freed_and_used(cluster: Cluster, tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        original, notes = await holder_of_all(c, tmp_path)
        await original.crash()
        copy = await c.boot("node-1", boot="boot-2", session="s2", after=("boot-1",))
        assert len(await copy.store.forget_old_boots()) == len(HELD)
        await give_back(copy, "a")
        if c.kind == "kubernetes":  # it keeps no trace of the grant
            await read_nearby_snapshot(original.store)  # and the original does not take the store for a restored one
            assert await proven(original, notes) == {*HELD}
            await copy.must_take("a")
        else:  # the lab has closed the original's connection to some stores
            assert await proven(original, notes, reader=copy) == {"a"}

    play(cluster, scenario)


@SHARED
def test_a_lease_that_is_only_missing_is_not_taken_over(cluster: Cluster, tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        one, notes = await holder_of_all(c, tmp_path)
        for name in ("a", "b/p1"):
            resource = ResourceId.parse(name)
            await one.store.release(frozenset({resource}), notes.leases[resource].token)
        await one.must_take("b/p4")
        assert await proven(one, notes) == set()

    play(cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock"], indirect=True)
def test_a_later_grant_is_the_only_trace_of_a_part_that_a_resumed_snapshot_has_lost(
    cluster: Cluster, tmp_path: Path
) -> None:
    async def scenario(c: Cluster) -> None:
        (one, notes), two = await holder_of_all(c, tmp_path), await c.boot("node-2")
        await give_back(one, "b/p1")  # after the snapshot, which has the notes
        await give_back(two, "b/p1")
        await two.must_take("b/p3")
        assert not await one.store.fences()
        assert await proven(one, notes) == {"b/p1"}

    play(cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock"], indirect=True)
def test_after_a_restore_a_later_grant_counts_only_for_a_fenced_boot(cluster: Cluster, tmp_path: Path) -> None:
    async def scenario(c: Cluster) -> None:
        (one, notes), two = await holder_of_all(c, tmp_path), await c.boot("node-2")
        for resource in map(ResourceId, "ac"):
            await one.store.release(frozenset({resource}), notes.leases[resource].token)
            await two.must_take(str(resource))
        notes.put(ResourceId("a"), replace(notes.leases[ResourceId("a")], doubted=True))
        assert await proven(one, notes) == {"c"}
        await two.store.fence_confirm("node-1", "boot-1", "the test", force=True)
        assert await proven(one, notes, reader=two) == {"a", "c"}

    play(cluster, scenario)
