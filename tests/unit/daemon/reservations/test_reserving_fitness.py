# SPDX-License-Identifier: GPL-2.0-or-later
"""Where no reservation can be promised, the LUN is used without one, and the node says why."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_reserving import LUN, P1, Machine, World, story
from lab_waiting import pass_s, until

from enforcer.daemon.status import sections
from enforcer.model.disks.disk_facts import PublishedFacts, read
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.storage.reservations.initiators import of_host
from tools.rig.array import WE, WEAR, WERO

HOST_1 = of_host(b"node-1".ljust(16, b"\0"))


def array(**fields: object) -> Callable[[Machine], None]:
    return lambda node: vars(node.world.array).update(fields)


def multipathd(answer: str | OSError) -> Callable[[Machine], None]:
    return lambda node: setattr(node.multipathd, "key", answer)


def neighbour(initiator: str, *, active: bool = True) -> Callable[[Machine], None]:
    published = read(PublishedFacts(frozenset(), initiators=frozenset({initiator})).entries())
    return lambda node: node.neighbours.append(SimpleNamespace(node="node-9", active=active, published=published))


def host_identifiers(*identifiers: str) -> Callable[[Machine], None]:
    def write(node: Machine) -> None:
        node.plug()
        for path, identifier in zip(node.paths, identifiers, strict=True):
            (device := node.run_dir / "sys/block" / path.name / "device").mkdir(parents=True)
            (device / "hostid").write_text(f"{identifier}\n")

    return write


def cloned_iscsi_name(node: Machine) -> None:
    (session := node.run_dir / "sys/class/iscsi_session/session3").mkdir(parents=True)
    (session / "initiatorname").write_text("iqn.2026.clone\n")
    (target := node.run_dir / "sys/devices/host1/session3/target1").mkdir(parents=True)
    (disk := node.run_dir / "sys/block/sda").mkdir(parents=True)
    (disk / "device").symlink_to(target)
    neighbour("iqn.2026.clone")(node)


def two_names(node: Machine) -> None:
    node.paths[0] = replace(node.paths[0], resources=(ResourceId("given-db"), LUN))


@pytest.mark.parametrize(
    ("by", "lack", "reason"),
    [
        ("disk", array(unknown={"read"}), "it knows no reservations"),
        ("nvme", array(unknown={"read"}), "it knows no reservations"),
        ("map", array(kinds=(WE, WEAR)), "does not know reservations of the type WERO"),
        ("nvme", array(kinds=(WERO, WEAR)), "does not know reservations of the type WE"),
        ("disk", array(can_persist=False), "reservation_volatile = true"),
        ("nvme", array(can_persist=False), "reservation_volatile = true"),
        ("map", array(never_persists=True), "reservation_volatile = true"),
        ("map", array(unknown={"abort"}), "does not know PREEMPT AND ABORT"),
        ("map", multipathd("0x123abc"), "multipathd has a reservation_key"),
        ("map", multipathd("timeout"), "multipathd has not said"),
        ("map", multipathd(TimeoutError()), "multipathd has not said"),
        ("nvme", host_identifiers(*["00000000-0000-0000-0000-000000000000"] * 2), "host identifier is zero"),
        ("nvme", host_identifiers("0a-01", "0a-02"), "different NVMe host identifiers"),
        ("nvme", neighbour(HOST_1), "cannot tell this node from node-9"),
        ("disk", cloned_iscsi_name, "both are iqn.2026.clone; give each its own /etc/iscsi/initiatorname.iscsi"),
        ("disk", two_names, "it is leased under 2 names, given-db and wwn-a"),
    ],
)
@story
async def test_a_lack_costs_the_promise_and_not_the_use(
    world: World, by: str, lack: Callable[[Machine], None], reason: str
) -> None:
    node = world.node("node-1", by)
    lack(node)
    for _ in range(2):
        assert await node.mount() == "" and world.holders() == {"node-1": "none"}
        assert not world.array.keys and not world.roles()
        (warning,) = sections.reservations_section(node.reservations, node.watch)["reservation_warnings"]
        assert reason in warning and node.noticed("unreserved") == [warning]
        await node.umount()


@pytest.mark.parametrize(
    ("by", "harmless"),
    [
        ("map", multipathd(ConnectionRefusedError())),
        ("nvme", neighbour(HOST_1, active=False)),
        ("nvme", neighbour("nvme.ff")),
        ("nvme", host_identifiers("0a-01", "0A-01")),
        ("nvme", lambda node: setattr(node.links[0], "short", True)),
        ("disk", lambda node: setattr(node.links[0], "attentions", 3)),
    ],
)
@story
async def test_what_is_no_lack_keeps_the_promise(world: World, by: str, harmless: Callable[[Machine], None]) -> None:
    node = world.node("node-1", by)
    harmless(node)
    assert await node.mount() == "" and world.holders() == {"node-1": "reservation"}
    assert sections.reservations_section(node.reservations, node.watch) == {"reservation_warnings": []}


@story
async def test_a_busy_multipathd_is_judged_by_its_last_answer(world: World) -> None:
    node = world.node("node-1", "map")
    await node.reservations.check_luns([LUN])
    node.multipathd.key = TimeoutError()
    assert await node.mount() == "" and world.holders() == {"node-1": "reservation"}


@pytest.mark.parametrize("by", ["map", "nvme"])
@story
async def test_the_settings_can_accept_a_storage_that_forgets(world: World, by: str) -> None:
    world.array.can_persist = False
    assert await world.node("node-1", by, volatile=True).mount() == ""
    assert world.array.type and world.holders() == {"node-1": "reservation"}


@pytest.mark.parametrize("kind", [0, WE, WERO])
@pytest.mark.parametrize("owner", ["stranger", "node-1,i,0x0"])
@story
async def test_a_foreign_key_is_never_touched(world: World, owner: str, kind: int) -> None:
    """Also where fence_scsi has registered this very node."""
    node = world.node("node-1", "map")
    array(keys={owner: 0xABC}, type=kind, holder=owner if kind else "")(node)
    assert await node.mount() == "" and world.holders() == {"node-1": "none"}
    await node.round()
    await node.umount()
    await node.round()
    assert not world.array.changes() and "0xabc" in node.noticed("unreserved")[0]


@story
async def test_a_foreign_key_that_comes_after_the_grant_lowers_the_lease(world: World) -> None:
    node = world.node("node-1")
    assert await node.lease() is None
    world.array.keys["stranger"] = 0xABC
    assert await node.reservations.join(node.leases.values()) is None
    assert world.holders() == {"node-1": "none"} and not world.array.changes()


@story
async def test_a_clone_that_has_published_nothing_cannot_join_beside_its_original(world: World) -> None:
    original, clone = world.node("node-1", "nvme"), world.node("node-2", "nvme")
    clone.links[0].who = "node-1"
    assert await original.mount() == ""
    original.pauses()
    assert "cannot tell this node from node-1" in await clone.mount()
    assert world.holders() == {"node-1": "reservation"}


@story
async def test_what_was_in_use_before_it_was_leased_is_promised_nothing(world: World) -> None:
    """It may have written before the storage was told whose it is."""
    reservations = world.node("node-1").reservations
    for in_use in (True, False, True):
        await reservations.check_luns([LUN], in_use=in_use)
        assert reservations.can_promise([LUN]) is not in_use


@story
async def test_the_weakest_of_a_set_decides(world: World) -> None:
    reservations = world.node("node-1").reservations
    await reservations.check_luns([P1])
    assert reservations.can_promise([P1]) and not reservations.can_promise([P1, ResourceId("wwn-b")])


@story
async def test_the_settings_may_name_a_lun_as_lsblk_prints_it(world: World) -> None:
    lun, node = ResourceId("wwn-0x5000c50015ea71ac"), world.node("node-1", named="0x5000C500*")
    node.paths[0] = replace(node.paths[0], resources=(lun,))
    await node.reservations.check_luns([lun])
    assert node.reservations.can_promise([lun])


@story
async def test_a_lun_under_a_rule_that_only_watches_is_not_reserved(world: World) -> None:
    node = world.node("node-1")
    node.devices.catalogue.is_audited = lambda _: True
    assert await node.mount() == "" and not world.array.commands


def test_the_status_of_a_node_that_reserves_nothing_says_nothing_of_it(world: World) -> None:
    node = world.node("node-1", named="")
    assert sections.reservations_section(node.reservations, node.watch) == {}


@pytest.mark.parametrize("by", ["disk", "nvme"])
@story
async def test_an_array_that_stands_still_for_ten_seconds_keeps_its_promise(tmp_path, by):
    world = World(tmp_path)
    go_on = world.array.hang("read")
    mounted = asyncio.ensure_future(world.node("node-1", by).mount())
    await until(lambda: "read" not in world.array.first)
    pass_s(10)
    await asyncio.sleep(0.01)
    go_on()
    assert await mounted == "" and world.holders() == {"node-1": "reservation"} and world.array.type == WE


@story
async def test_a_node_that_cannot_read_the_reservation_joins_a_cluster_filesystem_when_it_can(
    world: World,
) -> None:
    one, two = world.node("node-1"), world.node("node-2")
    assert await one.mount(mode=Mode.CW) == ""
    world.array.unknown.add("read")
    assert "node-1 may have reserved it" in await two.mount(mode=Mode.CW)
    world.array.unknown.clear()
    assert await two.mount(mode=Mode.CW) == "" and world.registered() == {"node-1", "node-2"}
