# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes of two versions on the same disks. samples/stores/disks.json is the record of a node of the released version.

Both nodes see sda, a disk of QEMU. sdb has a serial number that QEMU gives to many disks. drbd0 is their DRBD volume.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab_machine import node_of_two
from lab_node import ME, OTHER, Node, run
from lab_reconciling import Round

from enforcer.cli.commands.who import select
from enforcer.cluster.view import NoCluster
from enforcer.daemon.devices.peers.other_names import OtherNames
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.status.own_devices import OwnDevices
from enforcer.daemon.status.verbs import WhoVerb
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.disk_facts import DiskFacts, PublishedFacts, read
from enforcer.model.disks.resource import DevNum, ResourceId, UseKind
from enforcer.model.lease import NodeRecord
from enforcer.policy.rules import Match, Rule, RuleMode
from enforcer.storage.usage.scan import Usage
from tools.rig.machine import Machine
from tools.rig.rounds import no_mount_points

SAMPLE = json.loads((Path(__file__).parents[3] / "compat/samples/stores/disks.json").read_text())
OLD = NodeRecord(OTHER, SAMPLE["seen"]["policy"], tuple(SAMPLE["seen"]["luns"]), True)
OLD_SDA, OLD_SDB = (ResourceId(SAMPLE["leased"][disk][0]) for disk in ("sda", "sdb"))
SDA, SDB, DRBD = DevNum(8, 0), DevNum(8, 16), DevNum(147, 0)
NEW_SDA, NEW_SDB = ResourceId("virtio-shared-1"), ResourceId("node-node1:sdb")
ALL = Rule("all", frozenset(UseKind) - {UseKind.UMOUNT}, match=Match(device=("*",)))


def new(*luns: str, live: bool = True, **disks: DiskFacts) -> NodeRecord:
    """The other node after its upgrade."""
    return NodeRecord(OTHER, "ab", tuple(PublishedFacts(frozenset(luns), disks=disks).entries()), live)


@pytest.fixture
def turn(node: Node, tmp_path: Path) -> Round:
    """A node of today's version, beside one of the released version."""
    node.there.clear()
    for device in node_of_two(Machine(tmp_path / "upgraded"), "DISK-1").ids().resolve_all():
        node.add(device)
    made = Round(node, tmp_path / "seen.json")
    made.start()
    made.guard(ALL)
    node.store.seen = (OLD,)
    return made


@pytest.mark.parametrize(("dev", "old"), [(SDA, OLD_SDA), (SDB, OLD_SDB)])
def test_an_older_node_and_this_one_never_have_a_disk_at_once(turn: Round, dev: DevNum, old: ResourceId) -> None:
    async def scenario() -> None:
        await turn.go()
        theirs = turn.node.store.hold(old)
        denied = await turn.node.refused(turn.node.devices.known[dev].device)
        assert [b.lease for b in denied.blocking] == [theirs]
        del turn.node.store.records[old, OTHER.node]
        await turn.node.take(turn.node.devices.known[dev].device)
        assert old in turn.node.store.ours(), "so that the older node is refused"

    run(scenario())


@pytest.mark.parametrize("mask", ["scsi-ACME_QEMU_HARDDISK*", "virtio-shared-1", "serial:shared-1"])
@pytest.mark.parametrize("mode", [RuleMode.AUDIT, RuleMode.OFF])
def test_a_rule_that_names_a_disk_by_its_older_or_newer_name_alone_still_decides(
    turn: Round, mask: str, mode: RuleMode
) -> None:
    turn.guard(replace(ALL, mode=mode, match=Match(device=(mask,))))
    run(turn.go())
    known = turn.node.devices.known[SDA]
    assert set(known.device.resources) == {OLD_SDA, NEW_SDA}
    assert known.guarding.rule == ALL.id and (known.guarding.audit or not known.guarding.guarded)


def test_an_older_node_learns_by_its_own_names_that_this_one_sees_the_disks_too(turn: Round) -> None:
    run(turn.go())
    ((entries, _),) = turn.node.store.published
    assert {OLD_SDA.lun, OLD_SDB.lun} <= entries
    told = read(entries)
    assert not told.has_older_naming and told.luns == {NEW_SDA.lun, "drbd-r0_0", "scsi-ACME_DISK_DISK-1"}


def test_all_that_is_published_is_a_name_to_the_released_version() -> None:
    """Its etcd and sanlock records hold printable names, and so do its messages to an external program."""
    luns = {f"wwn-{number:0124}": DiskFacts(1 << 60, "M" * 40) for number in range(2000)}
    entries = PublishedFacts(frozenset(luns), frozenset({"old"}), luns).entries()
    assert all(len(entry) <= 255 and re.fullmatch(r"[A-Za-z0-9._:%-]+", entry) for entry in entries)
    assert sum(len(entry) for entry in entries if entry not in luns) < 10_000
    assert read(OLD.luns).has_older_naming and read(OLD.luns).luns == set(OLD.luns)


@pytest.mark.parametrize("other", [OLD, new(NEW_SDA.lun)], ids=["first to be upgraded", "last to be upgraded"])
def test_a_filesystem_that_is_mounted_during_the_upgrade_is_covered_at_every_moment(
    turn: Round, other: NodeRecord
) -> None:
    async def scenario() -> None:
        node = turn.node
        node.store.seen = (other,)
        node.store.hold(OLD_SDA, ME)  # by the daemon of the released version
        node.used[SDA] = Usage(mounted_at=["/srv"])
        turn.start()
        gaps = []

        async def look(call: str) -> None:
            gaps.extend([call] if not {OLD_SDA, NEW_SDA} & node.store.ours().keys() else [])
            if call == "acquire":  # meanwhile leases without a use are given back, as always
                node.pass_s(20)
                await asyncio.wait({asyncio.create_task(node.leases.releaser.release_unused())}, timeout=0.3)

        node.store.during = look
        await turn.go()
        await node.leases.releaser.release_unused()
        await turn.go()
        assert NEW_SDA in node.store.ours() and node.state(SDA) is GuardState.LIVE
        assert OLD_SDA in node.store.ours() or other is not OLD
        node.store.seen = (new(NEW_SDA.lun),)
        await turn.go(2)
        node.pass_s(20)
        await node.leases.releaser.release_unused()
        assert node.store.ours().keys() == {NEW_SDA} and node.state(SDA) is GuardState.LIVE
        assert gaps == [] and turn.conflicts.warnings == []

    run(scenario())


def test_a_drbd_volume_that_is_mounted_during_the_upgrade_stays_mounted_under_its_lease(turn: Round) -> None:
    async def scenario() -> None:
        below = ResourceId("scsi-ACME_DISK_DISK-1")
        turn.node.store.hold(below, ME)  # all that the released version leased for it
        turn.node.used[DRBD] = Usage(mounted_at=["/srv"])
        turn.start()
        await turn.go()
        assert turn.node.store.ours().keys() == {below, ResourceId("drbd-r0_0")}
        assert turn.node.state(DRBD) is GuardState.LIVE and turn.conflicts.warnings == []

    run(scenario())


def test_the_lease_of_a_node_that_was_just_upgraded_counts_by_its_former_name(turn: Round) -> None:
    """It says that it is new before it has taken the new name."""

    async def scenario() -> None:
        turn.node.store.seen = (new(NEW_SDA.lun),)
        turn.node.store.hold(OLD_SDA)
        await turn.go()
        await turn.node.refused(turn.node.devices.known[SDA].device)

    run(scenario())


def test_disks_with_one_constant_do_not_meet_once_all_nodes_are_new(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go()
        assert OLD_SDB in turn.node.devices.known[SDB].device.resources
        for record in (new(), NodeRecord(OTHER, OLD.policy_digest, OLD.luns, False)):  # upgraded, or gone for good
            turn.node.store.seen = (record,)
            await turn.go()
            assert turn.node.devices.known[SDB].device.resources == (NEW_SDB,)
        assert OLD_SDA in turn.node.devices.known[SDA].device.resources, "it may come back, and know the disk by that"

    run(scenario())


def test_nothing_new_begins_on_a_drbd_volume_while_an_older_node_may_use_it(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go()
        known, others = turn.node.devices.known[DRBD], turn.node.devices.other_nodes.names
        why, remedy = others.objection(known.device) or ("", "")
        assert (
            "node-2 may use drbd-r0_0 too, and runs an older enforcer" in why and "upgrade enforcer on node-2" in remedy
        )
        assert known.facts.seen_by == {"node-2"}, "so it is guarded, whatever the rules say"
        turn.node.store.seen = (new("drbd-r0_0"),)
        await turn.go()
        assert turn.node.devices.other_nodes.names.objection(turn.node.devices.known[DRBD].device) is None

    run(scenario())


def test_a_drbd_volume_is_guarded_at_every_moment_while_the_other_node_is_upgraded(turn: Round) -> None:
    """First the older node might use it by no name that tells; then it tells the name."""
    node, states = turn.node, set[GuardState]()
    write = node.tables.guard.put

    def put(key: int, entry: Any) -> None:
        write(key, entry)
        states.add(node.state(DRBD))

    async def scenario() -> None:
        turn.guard()  # no rule: what other nodes see is guarded
        await turn.go()
        assert node.state(DRBD) is GuardState.FREE
        node.tables.guard.put = put
        (lun,) = {r.lun for r in node.devices.known[DRBD].device.resources if r.lun.startswith("drbd-")}
        node.store.seen = (new(lun),)
        await turn.go()
        assert node.devices.other_nodes.nodes_by_lun()[lun] == {OTHER.node} and states == {GuardState.FREE}

    run(scenario())


def test_two_disks_of_one_name_are_distinguished_by_their_models_and_a_size_may_be_old(turn: Round) -> None:
    async def scenario() -> None:
        lun, size = "scsi-ACME_DISK_DISK-1", 2048 * 512
        for disk, refused, said in (
            (DiskFacts(size, "DISK"), False, ""),
            (DiskFacts(size), False, ""),
            (DiskFacts(2 * size, "DISK"), False, f"{size} bytes on node-1 and {2 * size} bytes on node-2"),
            (DiskFacts(size, "Other"), True, '"DISK" on node-1 and "Other" on node-2'),
        ):
            turn.node.store.seen = (new(lun, **{lun: disk}),)
            await turn.go()
            others = turn.node.devices.other_nodes.names
            objection = others.objection(turn.node.devices.known[DevNum(8, 32)].device)
            assert (objection is not None) == refused and said in " ".join(others.disagreements)
            assert bool(others.disagreements) == bool(said)
            if objection:
                assert said in objection[0] and "[disks]" in objection[1]
        turn.node.store.seen = (new(NEW_SDA.lun, **{NEW_SDA.lun: DiskFacts(size, "Other")}),)
        await turn.go()
        assert turn.node.devices.other_nodes.names.disagreements == (), "a hypervisor shows any disk as QEMU HARDDISK"
        turn.node.store.seen = (new(lun, live=False, **{lun: DiskFacts(size, "Other")}),)
        await turn.go()
        assert turn.node.devices.other_nodes.names.disagreements == (), "a node that left for good refuses nobody"

    run(scenario())


def test_the_who_command_shows_older_nodes_and_what_is_different_behind_one_name(turn: Round) -> None:
    node = turn.node

    async def who() -> dict[str, Any]:
        await turn.go()
        session: Any = SimpleNamespace(left_s=lambda: None)
        own = OwnDevices(node.devices, node.leases, node.tables, session, ME.node)
        answer: dict[str, Any] = await WhoVerb(
            ME,
            own,
            node.store,
            NoCluster(),
            turn.conflicts,
            unguarded_writers=turn.report.unguarded_writers,
            places=no_mount_points,
            state=StoreHealth(),
        ).answer({})
        return select(json.loads(json.dumps(answer)), "sda") | {"nodes": answer["nodes"]}

    (older,) = run(who())["nodes"]
    assert (older["older"], older["luns"], older["disks"]) == (True, sorted(OLD.luns), {})
    disk = DiskFacts(5, "QEMU_HARDDISK")
    node.store.seen = (new(NEW_SDA.lun, **{NEW_SDA.lun: disk}),)
    told = run(who())
    assert [(n["older"], n["luns"], n["disks"]) for n in told["nodes"]] == [
        (False, [NEW_SDA.lun], {NEW_SDA.lun: {"size_bytes": 5, "model": "QEMU_HARDDISK"}})
    ]
    (said,) = told["disagreements"]
    assert "bytes on node-1 and 5 bytes on node-2" in said


def test_a_disk_with_a_former_name_costs_no_walk_over_all_leases(tmp_path: Path) -> None:
    """With 2,000 such disks in use, each change of one lease would take a second of the daemon's loop."""

    class Held(frozenset[ResourceId]):
        def __iter__(self) -> Iterator[ResourceId]:
            raise AssertionError("every lease was looked at")

    disk = node_of_two(Machine(tmp_path / "node"), "DISK-1").ids().resolve(SDA)
    assert disk.former == (OLD_SDA,) and OtherNames(()).alias_resources(disk, Held({NEW_SDA})) == frozenset()
