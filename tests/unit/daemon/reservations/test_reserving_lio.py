# SPDX-License-Identifier: GPL-2.0-or-later
"""Evictions on LIO and behind a hypervisor, and the evidence by which a node chooses its commands."""

from __future__ import annotations

import asyncio

import pytest
from lab_reserving import LUN, P1, P2, P3, story
from lab_waiting import pass_s, until

from enforcer.daemon.reservations.eviction_method import choose_method
from enforcer.daemon.reservations.lun_ports import ABORT_S
from enforcer.daemon.reservations.trial import ReservationTrial
from enforcer.model.lease import Guarantee
from enforcer.model.reservations.roster import boot_of
from enforcer.settings.eviction import Eviction
from enforcer.storage.reservations.commands import ScsiPort
from tools.rig.machine import page

ISCSI, VIRTIO, SAS = "host2/session1", "virtio1/host2", "pci0/host2/port-2:0"
WWN = b"\1\3\0\x10" + bytes.fromhex("6123456" + "0a" * 12 + "1")
PORTS = b"\x51\x94\0\4\0\0\0\1\x51\x95\0\4\0\0\0\0"
RENAMED = page(0x83, WWN + b"\2\1\0\x11ACME    Vault:17\0" + PORTS + b"\1\6\0\4\0\0\0\0")
OTHER = page(0x83, WWN + b"\2\1\0\x10ACME    Vault:17" + PORTS)


def show(root, name, wire, **attributes):
    device = root / "sys/devices" / wire / name
    device.mkdir(parents=True)
    for attribute, value in attributes.items():
        (device / attribute).write_bytes(value)
    (root / "sys/block" / name).mkdir(parents=True, exist_ok=True)
    (root / "sys/block" / name / "device").symlink_to(device)


def nodes(world, count=2, by="disk", wire=ISCSI, *, lio=True, **settings):
    world.array.lio = lio
    if wire == VIRTIO:
        world.array.ignored.add("reset")
    made = [world.node(f"node-{n + 1}", by, **settings) for n in range(count)]
    for node in made:
        for path in node.paths:
            show(node.disks.root, path.name, wire, vpd_pg83=RENAMED if lio else OTHER)
    return made


def stalls(holder):
    assert holder.links[0].write("old", lies=True)
    holder.pauses()


@pytest.mark.parametrize(
    ("lun", "attributes", "eviction", "why"),
    [
        ("wwn-0x6001405a", {"vendor": b"ACME\n"}, "reset", "its WWN"),
        ("wwn-0x61", {"vendor": b"LIO-ORG \n"}, "reset", "its vendor"),
        ("wwn-0x61", {"vpd_pg83": RENAMED}, "reset", "its identification page"),
        ("wwn-0x61", {"vpd_pg83": RENAMED[:30]}, "abort", "nothing"),
        ("wwn-0x61", {"vpd_pg83": OTHER}, "abort", "nothing"),
    ],
)
def test_any_sign_of_lio_counts_unless_the_setting_decides(tmp_path, lun, attributes, eviction, why):
    show(tmp_path, "sda", ISCSI, **attributes)
    method = choose_method(Eviction.AUTO, lun, tmp_path, ["gone", "sda"])
    assert method.eviction == eviction and method.reason.startswith(why)
    for setting in (Eviction.ABORT, Eviction.RESET):
        assert choose_method(setting, lun, tmp_path, ["sda"]).eviction is setting


@pytest.mark.parametrize(
    ("wire", "flags", "passed"),
    [
        (ISCSI, "hypervisor", False),
        ("pci0/host2/rport-2:0-1", "hypervisor", False),
        (SAS, "", False),
        (SAS, "hypervisor", True),
        (VIRTIO, "", True),
    ],
)
def test_a_guest_is_the_initiator_only_with_its_own_login(tmp_path, wire, flags, passed):
    show(tmp_path, "sda", wire)
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text(f"processor : 0\nflags : fpu {flags}\n")
    assert choose_method(Eviction.AUTO, "wwn-0x61", tmp_path, ["gone", "sda"]).passed_through is passed
    assert not choose_method(Eviction.RESET, "wwn-0x61", tmp_path, ["sda"]).passed_through


@pytest.mark.parametrize("by", ["disk", "map"])
@pytest.mark.parametrize("first", range(3))
@story
async def test_the_old_write_ends_first_and_the_other_users_write_on(world, by, first):
    holder, taker, third = everybody = nodes(world, 3, by)
    for n in (first, first - 1, first - 2):
        assert await everybody[n].mount((P1, P2, P3)[n]) == ""
    stalls(holder)
    assert all(link.write("own", lies=True) for link in taker.links)
    assert await taker.mount(P1) == ""
    assert "old" in world.array.written and "abort" not in world.array.changes()
    assert world.array.changes().count("reset") == 1
    assert all(taker.writes() + third.writes()) and not any(holder.writes())


@story
async def test_the_setting_abort_hangs_lio(world):
    holder, taker = nodes(world, eviction="abort")
    assert await holder.mount(P1) == await taker.mount(P2) == ""
    stalls(holder)
    taker.links[0].write("own", lies=True)
    assert "not evicted" in await taker.mount(P1) and world.array.hung


@pytest.mark.parametrize("then", ["auto", "abort"])
@story
async def test_a_lost_reset_is_repeated_even_by_a_node_that_aborts_as_older_versions_do(world, then, monkeypatch):
    monkeypatch.setattr("enforcer.daemon.reservations.membership.WAIT_S", 0)
    holder, taker, third = nodes(world, 3)
    third.start(eviction=then)
    assert await holder.mount(P1) == ""
    keys = dict(world.array.keys)
    stalls(holder)
    world.array.loses.add("reset")
    assert "not evicted" in await taker.mount(P1)
    world.array.keys.update(keys)  # the holder registers a path, so an abort of its key succeeds
    assert await third.mount(P1) == "" and world.array.written == ["old"]


@story
async def test_a_reset_waits_for_an_adapter_that_is_busy(world):
    def busy():
        raise BlockingIOError

    holder, taker = nodes(world)
    assert await holder.mount() == ""
    stalls(holder)
    world.array.first["reset"] = busy
    assert await taker.mount() == "" and world.array.written == ["old"]


@story
async def test_a_read_that_a_reset_has_aborted_costs_no_reservation(world):
    (node,) = nodes(world, 1)
    node.links[0].aborted = 1
    assert await node.mount() == "" and world.holders() == {"node-1": "reservation"}


@pytest.mark.parametrize("wire", [ISCSI, VIRTIO])
@story
async def test_the_write_of_a_fenced_node_ends_with_its_key(world, wire):
    holder, taker = nodes(world, wire=wire)
    assert await holder.mount() == ""
    stalls(holder)
    world.fenced.add(boot_of(holder.me))
    assert await taker.mount() == "" and world.array.written == ["old"]


@pytest.mark.parametrize("resource", [LUN, P1])
@story
async def test_a_guest_evicts_a_lone_holder_but_not_while_its_own_command_is_pending(world, resource):
    holder, taker = nodes(world, wire=VIRTIO)
    assert await holder.mount(resource) == ""
    stalls(holder)
    busy = taker.disks.root / "sys/block/sda/device/device_busy"
    busy.write_text("1\n")
    pass_s(0)
    mount = asyncio.create_task(taker.mount(resource))
    await until(lambda: taker.reservations.member(LUN.lun)._probed)
    pass_s(ABORT_S / 2)
    assert "has not answered" in await mount
    assert world.roles()["node-1"] == "writer" and "node-1" in world.registered()

    busy.write_text("0\n")
    await taker.round()
    assert await taker.mount(resource) == "" and world.array.written == ["old"]


@story
async def test_a_guest_spares_a_holder_beside_it_until_that_is_fenced(world):
    holder, taker = nodes(world, wire=VIRTIO)
    assert await holder.mount(P1) == await taker.mount(P2) == ""
    holder.pauses()
    taker.links[0].write("own", lies=True)
    assert "enforcer fence confirm node-1" in await taker.mount(P1)
    assert world.roles()["node-1"] == "writer" and all(holder.writes())
    world.fenced.add(boot_of(holder.me))
    assert await taker.mount(P1) == "" and not any(holder.writes())


@pytest.mark.parametrize("lio", [True, False])
@story
async def test_a_guest_takes_no_reset_for_proof(world, lio):
    holder, taker = nodes(world, wire=VIRTIO, lio=lio)
    assert await holder.mount() == ""
    stalls(holder)
    world.array.forget()
    assert "enforcer fence confirm node-1" in await taker.mount()


@pytest.mark.parametrize(("wire", "eviction"), [(ISCSI, "reset"), (VIRTIO, "abort")])
@pytest.mark.parametrize("works", [True, False])
@story
async def test_a_trial_names_and_tries_the_command_that_applies(world, wire, eviction, works):
    (node,) = nodes(world, 1, "map", wire)
    world.array.unknown = set() if works else {eviction}
    found = await ReservationTrial(node.reservations, world.hold(node.me, LUN, Guarantee.NONE)).run()
    assert (found.fit, found.eviction, found.evicts_beside_others) == (works, eviction, wire == ISCSI)
    assert {"abort", "reset"} & {*world.array.changes()} == {eviction} and not world.array.keys


@story
async def test_a_failed_reset_for_a_fenced_node_is_repeated_although_its_key_has_gone(world):
    holder, taker = nodes(world)
    assert await holder.mount() == ""
    stalls(holder)
    world.fenced.add(boot_of(holder.me))
    world.array.loses.add("reset")
    assert "the reset of the LUN has failed" in await taker.mount()
    assert await taker.mount() == "" and world.array.written == ["old"]


@story
async def test_a_registration_that_a_reset_has_aborted_is_repeated(world):
    (node,) = nodes(world, 1)
    node.links[0].aborted = 1
    ScsiPort(node.links[0]).register(7, persist=False, replacing=())
    assert [*world.array.keys.values()] == [7]
