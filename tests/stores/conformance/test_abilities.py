# SPDX-License-Identifier: GPL-2.0-or-later
"""Each store has the optional abilities that the manual's table gives it, and no others. Those that it has work."""

from __future__ import annotations

import ast
import asyncio
import importlib
import re
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster, Node, until

import enforcer
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.disk_facts import PublishedFacts, UnleasedUse
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.settings import StoreKind
from enforcer.stores.conflict_board import DoubleUse, HasConflictBoard, HasConflicts
from enforcer.stores.contact import ContactTracker, TracksContact
from enforcer.stores.etcd import joining
from enforcer.stores.etcd import rebuild as etcd_rebuild
from enforcer.stores.etcd.connection.api import DetectsRollback
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.interface import (
    CanBeFull,
    EstimatesAbsences,
    FindsUnleasedUses,
    ForgetsGrants,
    HasPaths,
    KeepsCleanReleases,
    ObservesUses,
    ShowsStartingBoots,
    TakesNearbySnapshots,
    TakesSnapshots,
    WaitsToJoin,
    read_snapshot,
)
from enforcer.stores.kubernetes import rebuild as kubernetes_rebuild
from enforcer.stores.mount_board import HasMountBoard
from enforcer.stores.rebuilding import HasRebuilder, RebuildReport
from enforcer.stores.retiring import RetiresNodes
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import LeaseLost, StoreStopped

SOURCE = Path(enforcer.__file__).parent
PAGE = Path(__file__).parents[3] / "docs/design.md"
RECORD = CleanRelease(ResourceId.parse("a/p1"), "node-1", "then", "ext4 1 2 3")
USE = DoubleUse("node-2", "boot-of-node-2", ResourceId("a"), "sda is mounted", ("node-1",))


async def pair(c: Cluster) -> tuple[Node, Node]:
    return await c.boot("node-1"), await c.boot("node-2")


async def remembering(c: Cluster, place: Path) -> Node:
    """Boot a node that remembers the store's past, as a daemon does."""
    if c.kind != "etcd":
        return await c.boot("node-1")
    client = EtcdClient([str(c.where)], per_try_s=10)
    node = await c.boot("node-1", client=VerifyingClient(client, place, c.cluster, "node-1", grants=True))
    assert node.store.rebuilder() is not None
    return node


async def a_record_reaches_the_next_holder_and_no_later_one(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)

    async def after(between: str) -> tuple[CleanRelease, ...]:
        await one.store.release_all([RECORD.to_release((await one.must_take("a/p1")).token)])
        if between == "cleared":
            assert await two.store.clear_clean_releases([RECORD.resource])
        else:
            await two.give((await two.must_take(between)).token, between)
        granted = await two.must_take("a/p1")
        await two.give(granted.token, "a/p1")
        return granted.clean_before

    assert await after("a/p2") == (RECORD,)
    for between in ("a/p1", "a", "cleared"):
        assert await after(between) == ()
    assert not await two.store.clear_clean_releases([RECORD.resource])

    readers = [await node.must_take("a/p1", mode=Mode.PR) for node in (one, two)]
    await one.store.release_all([RECORD.to_release(readers[0].token)])
    await two.give(readers[1].token, "a/p1")
    granted = await two.must_take("a/p1")
    assert granted.clean_before == (RECORD,), "a reader gives the record back beside another reader"

    with pytest.raises(LeaseLost):
        await one.store.release_all([RECORD.to_release(readers[0].token)])
    await two.give(granted.token, "a/p1")
    assert (await one.must_take("a/p1")).clean_before == (), "only a holder leaves a record"


async def all_read_a_roster(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    member = RosterMember("node-1", one.holder.boot_id, 1, RosterRole.WRITER)
    await one.store.rosters().change("a", lambda roster: roster.with_member(member))
    assert await two.store.rosters().read_all() == {"a": (member,)}


async def all_read_a_use_until_it_ends(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    for uses in ((USE,), ()):
        await two.store.conflict_board().publish_conflicts(uses)
        assert await one.store.conflict_board().read_conflicts() == uses


async def a_look_has_the_uses(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    await two.store.conflict_board().publish_conflicts([USE])
    assert (await read_snapshot(one.store)).posted_conflicts() == (USE,)


async def all_read_a_mount(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    mount = GuardedMount("8:1@1", "8:1", "sdb", ("a",), "ext4", False, ("/srv",), "then", MountedBy("", "mount", 0))
    await two.store.mount_board().publish_mounts({mount.id: mount})
    assert (await one.store.mount_board().read_mounts())["node-2"].mounts == (mount,)


async def a_retired_node_is_forgotten(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    for node in (one, two):
        await node.store.publish(frozenset({"a"}), "p")
    if c.kind != "sqlite":  # there, a node of another boot is gone
        await two.crash()
    await one.store.retire("node-2")
    assert "node-2" not in {record.holder.node for record in await one.store.nodes()}


async def a_rebuild_keeps_only_what_is_reported(c: Cluster, place: Path) -> None:
    node = await remembering(c, place)
    used = await node.must_take("a")
    await node.must_take("b")
    rebuilder = node.store.rebuilder()

    async def gather() -> RebuildReport:
        return RebuildReport(used.leases, {})

    async def is_stopped() -> bool:
        try:
            await node.store.publish(frozenset(), "p")
        except StoreStopped:
            return True
        except LeaseLost:  # the stop came between its read and its write, so the next call sees it
            pass
        return False

    with pytest.MonkeyPatch.context() as patch:  # the first rebuild stops the store, and waits for the reports
        for module in (etcd_rebuild, kubernetes_rebuild):
            patch.setattr(module, "SLACK_S", 1e6)
        waiting = asyncio.create_task(rebuilder.rebuild(force=True))
        await until(is_stopped)
        waiting.cancel()
    await rebuilder.report(gather)
    assert (await rebuilder.rebuild(force=False)).reported == {"node-1": 1}
    if await is_stopped():  # as in a round
        await rebuilder.report(gather)
    assert [str(held.lease.resource) for held in await node.store.leases()] == ["a"]


async def a_new_node_grants_only_after_its_wait(c: Cluster, place: Path) -> None:
    def waits(seconds: float) -> None:
        if c.kind == "etcd":
            patch.setattr(joining, "ROUND_S", seconds)
        else:
            node.store.readiness.join_s = seconds

    c.ttl_s = 600
    node = await remembering(c, place)
    with pytest.MonkeyPatch.context() as patch:
        waits(600)
        denied = await node.take("a", budget_s=0.5)
        assert isinstance(denied, Denied) and denied.status is LeaseStatus.UNKNOWN
        assert "not a restored copy" in node.store.join_wait_reason
        waits(0)
        await node.must_take("a")
        assert node.store.join_wait_reason == ""


async def a_node_has_watched_after_a_ttl(c: Cluster, _place: Path) -> None:
    node = await c.boot("node-1")
    now_ns = 0
    reader = node.store._disk if c.kind == "sanlock" else node.store._snapshots
    reader.contact = ContactTracker(30, lambda: now_ns)
    for seconds, watched in ((0, False), (29, False), (40, True)):
        now_ns = seconds * 10**9
        await node.store.leases()
        assert node.store.has_steady_contact() == watched


async def a_node_with_a_session_is_not_starting(c: Cluster, _place: Path) -> None:
    """tests/simulation/fencing/test_dead_holders.py has a node that is."""
    one, _ = await pair(c)
    assert await one.store.starting_boot("node-2") == ""


async def a_disk_without_multipath_is_no_single_path(c: Cluster, _place: Path) -> None:
    """test_sanlock_joining.py has a disk that is one."""
    assert (await c.boot("node-1")).store.single_path == ""


async def a_look_keeps_its_moment(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    await two.store.publish(frozenset({"a"}), "p")
    held = await two.must_take("a")
    seen = await one.store.take_snapshot()
    await two.give(held.token, "a")
    assert tuple(each.lease for each in await seen.leases()) == held.leases
    assert await seen.last_grants() == {"a": ("node-2", held.token)}
    assert two.holder in [record.holder for record in await seen.nodes()]


async def a_near_look_leaves_out_other_disks(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    held = await one.must_take("a")
    await two.must_take("b")
    assert tuple(each.lease for each in await (await one.store.take_nearby_snapshot()).leases()) == held.leases


async def a_silent_node_without_its_node_object_is_no_peer(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    await two.crash()
    assert [record.holder for record in await one.store.as_peers(await one.store.nodes())] == [one.holder]


async def others_see_that_a_lease_is_used(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    await one.must_take("a")
    await one.store.notify_in_use(frozenset({ResourceId("a")}))

    async def is_told() -> bool:
        return (await two.store.leases("a"))[0].lease.facts.get("mounted") == "yes"

    await until(is_told)


async def a_search_finds_the_uses_of_other_nodes(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    uses = frozenset({UnleasedUse(ResourceId.parse("a/p1"), system=True)})
    await one.store.publish(PublishedFacts(frozenset({"a", "b"}), uses=uses).entries(), "digest")
    await until(lambda: two.store.has_unleased_uses(["b", "a"]))
    assert not await two.store.has_unleased_uses(["b"]) and not await one.store.has_unleased_uses(["a"])


async def a_fenced_boot_is_deposed(c: Cluster, _place: Path) -> None:
    one, two = await pair(c)
    assert not await one.store.is_deposed()
    await two.store.fence_confirm("node-1", one.holder.boot_id, "the test", force=True)
    assert await one.store.is_deposed() and not await two.store.is_deposed()


async def a_store_with_room_is_not_full(c: Cluster, _place: Path) -> None:
    """test_etcd_full.py has a store that is."""
    node = await c.boot("node-1")
    await node.must_take("a")
    assert await node.store.check_space() is None


#: The protocol by which the code asks -> the first words of its row in the manual, and its trial.
ABILITIES = {
    KeepsCleanReleases: ("Keeps the record for the veto", a_record_reaches_the_next_holder_and_no_later_one),
    HasRosters: ("Keeps the keys", all_read_a_roster),
    HasConflictBoard: ("Notifies the holder", all_read_a_use_until_it_ends),
    HasMountBoard: ("Lists the mounts", all_read_a_mount),
    RetiresNodes: ("Forgets a node", a_retired_node_is_forgotten),
    HasRebuilder: ("Can be [rebuilt", a_rebuild_keeps_only_what_is_reported),
    WaitsToJoin: ("Holds back the first grant", a_new_node_grants_only_after_its_wait),
    TracksContact: ("Lets a node that was disconnected evict", a_node_has_watched_after_a_ttl),
    ShowsStartingBoots: ("Shows a new boot", a_node_with_a_session_is_not_starting),
    HasPaths: ("Reports a session", a_disk_without_multipath_is_no_single_path),
    CanBeFull: ("Reports that it is full", a_store_with_room_is_not_full),
    TakesSnapshots: ("Answers several questions", a_look_keeps_its_moment),
    HasConflicts: ("Includes uses", a_look_has_the_uses),
    TakesNearbySnapshots: ("Sends a quiet node", a_near_look_leaves_out_other_disks),
    FindsUnleasedUses: ("Searches the uses", a_search_finds_the_uses_of_other_nodes),
    ForgetsGrants: ("Keeps no trace of a grant", a_fenced_boot_is_deposed),
    EstimatesAbsences: ("Leaves a deleted node out", a_silent_node_without_its_node_object_is_no_peer),
    ObservesUses: ("Is notified when", others_see_that_a_lease_is_used),
}


def table() -> dict[type, dict[str, bool]]:
    """Read the manual's table. Each row must be that of exactly one ability."""
    section = PAGE.read_text().partition("### What each store can do")[2].partition("\n#")[0]
    (_, *stores), _, *rows = (re.split(r" *\| *", line)[1:-1] for line in section.splitlines() if line[:1] == "|")
    found = {}
    for said, *cells in rows:
        (ability,) = (ability for ability, (words, _) in ABILITIES.items() if said.startswith(words))
        assert ability not in found, said
        found[ability] = {store: {"yes": True, "no": False}[cell] for store, cell in zip(stores, cells, strict=True)}
    return found


def test_the_table_has_every_store_and_every_ability() -> None:
    assert table().keys() == ABILITIES.keys()
    assert all(row.keys() == set(StoreKind) for row in table().values())


def test_the_code_asks_a_store_for_no_other_ability() -> None:
    """``DetectsRollback`` is asked of etcd's client, and not of a store."""
    declared, probed = set(), []
    for path in SOURCE.rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if re.search("runtime_checkable|(has|get)attr", text) else ():
            if isinstance(node, ast.ClassDef) and "runtime_checkable" in str([*map(ast.unparse, node.decorator_list)]):
                module = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
                declared.add(getattr(importlib.import_module(module), node.name))
            elif isinstance(node, ast.Call) and re.match(r"(has|get)attr\([\w.]*store, '", ast.unparse(node)):
                probed.append(f"{path.name}: {ast.unparse(node)}")
    declared = {each for each in declared if not each.__name__.startswith("_")}  # no other module can ask for these
    assert declared - {DetectsRollback} == ABILITIES.keys(), "give each ability a trial here, and a row in the manual"
    assert probed == [], "declare the ability as a protocol"


EACH_STORE = pytest.mark.parametrize("cluster", [kind.value for kind in StoreKind], indirect=True)


@EACH_STORE
def test_a_store_has_the_abilities_that_the_manual_gives_it(cluster: Cluster) -> None:
    async def scenario(c: Cluster) -> None:
        store = (await c.boot("node-1")).store
        seen = await read_snapshot(store)
        has = {ability: isinstance(seen if ability is HasConflicts else store, ability) for ability in ABILITIES}
        assert has == {ability: row[c.kind] for ability, row in table().items()}

    play(cluster, scenario)


@pytest.mark.parametrize(
    ("cluster", "ability"),
    [(store, ability) for ability, row in table().items() for store, has in row.items() if has],
    indirect=["cluster"],
)
def test_the_ability_works(cluster: Cluster, ability: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "ROUND_S", 0.0)
    for module in (etcd_rebuild, kubernetes_rebuild):
        monkeypatch.setattr(module, "SLACK_S", -1e6)
    for module in (joining, etcd_rebuild):
        monkeypatch.setattr(module, "CALL_S", 30.0)
    play(cluster, lambda c: ABILITIES[ability][1](c, tmp_path / "state"))
