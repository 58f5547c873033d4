# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses, tables and hand-overs of logical volumes that have leases of their own."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

import pytest
from lab_court import refuses
from lab_node import DISK, ME, OTHER, SAN, SECOND, B, run, turn
from lab_volumes import Shared, X, Y, resource, volume
from lab_waiting import until

from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState
from enforcer.daemon.lvm import upkeep
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import CHANGE, METADATA, child_resource
from enforcer.model.intent import Effect
from enforcer.model.lease import Claim, Handover, NodeRecord
from enforcer.policy.rules import Match, RuleMode
from enforcer.storage.guests import qemu
from enforcer.util.errors import UsageError


@pytest.fixture
def vg(court, monkeypatch):
    shared = Shared(court, monkeypatch)
    shared.activate(X, 100, 10)
    shared.activate(Y, 200, 10)
    return shared


def test_a_table_takes_a_lease_only_if_the_volume_is_in_use(vg):
    async def scenario():
        vg.written["x"] = 100, 20
        assert (await vg.load(X, 100, 20)).carrier and not vg.node.store.records
        await vg.use(Y)
        vg.written["y"] = 200, 20
        assert (await vg.load(Y, 200, 20)).token and vg.leased("y") == ((200, 20),)

    run(scenario())


@pytest.mark.parametrize("late", [False, True])
def test_an_old_map_stays_closed_under_a_lease_that_was_here_before(vg, late):
    async def scenario():
        assert (await vg.open(X)).token
        vg.node.add(volume(X, 100, 50))
        if late:
            vg.node.store.loses["acquire"] = 1
            assert refuses(await vg.open(X))
            await vg.node.leases.comparison.refresh()
            assert vg.node.state(X) is not GuardState.LIVE
        for _ in range(2):
            assert "older than its group" in (await vg.open(X)).reason
            assert vg.node.state(X) is not GuardState.LIVE
        vg.written["x"] = 100, 50
        assert (await vg.open(X)).token and vg.node.state(X) is GuardState.LIVE

    run(scenario())


def test_an_old_map_does_not_wait_for_the_volume_that_has_its_sectors_now(vg):
    vg.court.rules(replace(SAN, wait_s=1.0))
    vg.node.store.hold(resource("z"), extents=((100, 10),))
    vg.written["x"] = 300, 10
    assert "older than its group" in run(vg.open(X)).reason
    assert len(vg.node.store.facts) <= 2, "once before the reload, and once after it has failed"


def test_a_table_that_has_become_old_while_it_waited_for_its_lease_is_refused(vg):
    async def undone(_call):
        vg.written["x"] = 100, 10

    async def scenario():
        await vg.use(X)
        vg.written["x"], vg.node.store.during = (100, 20), undone
        verdict = await vg.load(X, 100, 20)
        assert refuses(verdict) and "older than its group" in verdict.reason

    run(scenario())


def test_sectors_that_were_granted_too_late_for_their_table_are_released(vg, monkeypatch):
    monkeypatch.setattr(upkeep, "EVERY_S", 0.001)

    async def scenario():
        await vg.use(X)
        running = asyncio.create_task(vg.volumes.run())
        await asyncio.sleep(0.05)
        vg.written["x"], vg.node.store.loses["acquire"] = (100, 20), 1
        assert refuses(await vg.load(X, 100, 20)) and vg.leased("x") == ((100, 20),)
        await vg.node.leases.comparison.refresh()
        await until(lambda: vg.leased("x") == ((100, 10),))
        running.cancel()

    run(scenario())


def test_a_volume_that_a_rule_exempts_grows_in_use_without_a_lease(vg):
    vg.court.rules(replace(SAN, id="exempt", mode=RuleMode.OFF, match=Match(device=("lv:vg/x",))), SAN)
    vg.node.store.hold(resource("x"), extents=((100, 20),))
    vg.node.count(X, uses=1)
    vg.written["x"] = 100, 20
    assert run(vg.load(X, 100, 20)).effect is Effect.PERMIT and not vg.node.store.ours()


def test_an_unguarded_volume_that_grows_onto_a_guarded_disk_in_use_needs_its_lease(vg):
    local = ResourceId("local-1", resource("x").path)
    vg.node.add(replace(volume(X, 100, 10), resources=(local,), aliases=(), extents=((local, ((100, 10),)),)))
    vg.node.count(X, uses=1)
    assert vg.node.state(X) is GuardState.UNGUARDED
    assert run(vg.load(X, 100, 10)).token


@pytest.mark.parametrize("thin", [False, True])
def test_an_incoming_guest_waits_for_its_volume_but_not_for_a_pool(vg, monkeypatch, thin):
    monkeypatch.setattr(qemu, "read_process", lambda _pid: qemu.GuestProcess("kvm", "qemu:1", incoming=True))
    monkeypatch.setattr(qemu, "has_open", lambda *_: True)
    if thin:
        in_pool = child_resource(resource("x"), "lv-pool")
        vg.node.add(replace(volume(X, 100, 10), resources=(in_pool,), extents=((in_pool, ((100, 10),)),)))
    vg.node.store.hold(resource("x"), extents=((100, 10),))

    async def closed(_call):
        if vg.node.store.calls.count("acquire") == 2:
            vg.node.store.records.clear()

    vg.node.store.during = closed
    assert refuses(run(vg.open(X, comm=b"kvm"))) is thin


def test_volumes_that_are_handed_over_together_keep_their_names(vg):
    async def scenario():
        await vg.use(X)
        await vg.use(Y)
        records = vg.node.store.records
        records.update({key: replace(lease, since="before") for key, lease in records.items()})
        await vg.volumes.handovers.offer([resource("x"), resource("y")], Handover(OTHER.node, OTHER.boot_id, "qemu:1"))

    run(scenario())
    leases = [vg.node.store.records[resource(name), ME.node] for name in "xy"]
    assert [lease.facts["volume"] for lease in leases if lease.handover] == ["vg/x", "vg/y"]
    assert "before" not in {lease.since for lease in leases}, "the audit logs tell a hand-over from what came before"


@pytest.mark.parametrize("name", ["vg:vg", "VG:vg"])
def test_a_group_is_not_handed_over_as_if_it_were_its_first_volume(vg, name):
    async def scenario():
        vg.node.store.seen = (NodeRecord(OTHER, "", (), True),)
        await vg.use(X)
        with pytest.raises(UsageError, match="is a group"):
            await vg.volumes.verbs.handover({"volume": name, "to": OTHER.node})
        assert (await vg.volumes.verbs.handover({"volume": "vg/x", "to": OTHER.node}))["volume"] == "vg/x"

    run(scenario())


def test_the_leases_of_a_command_that_names_many_volumes_are_not_each_compared_with_all(vg):
    class Counted(GuardLease):
        looks = 0

        def __getattribute__(self, name):
            Counted.looks += 1
            return super().__getattribute__(name)

    named = [child_resource(B, f"lv-{number}", CHANGE) for number in range(200)]
    vg.node.devices.entries.set_leases(
        dict.fromkeys((child_resource(B, METADATA), *named), Counted(GuardLeaseState.LIVE, 7))
    )
    Counted.looks = 0
    assert all(vg.node.devices.entries.devices_keeping(each) == [SECOND] for each in named)
    assert Counted.looks < 10 * len(named)
    vg.node.devices.entries.set_leases({child_resource(B, METADATA): None})
    assert vg.node.devices.entries.devices_keeping(named[0]) == []


def test_a_disk_whose_maps_are_gone_does_not_cover_the_next_use_of_a_volume(vg):
    """As in "vgchange -an; vgchange -ay; mount" after an upgrade. The mount would keep the whole disk."""

    async def scenario():
        node = vg.node
        node.store.hold(B, ME)
        node.count(SECOND, uses=1)
        await node.leases.adopt_with_facts()
        assert node.leases.is_covered(node.there[X])
        node.count(SECOND, uses=0)
        node.close(SECOND, os.getpid())  # so its lease stays for a while
        giving_back = asyncio.create_task(node.leases.releaser.run())
        await turn(20)
        await vg.use(X)
        giving_back.cancel()
        assert node.store.ours().keys() == {B, resource("x")}
        node.pass_s(60)
        await node.leases.releaser.release_unused()
        assert node.store.ours().keys() == {resource("x")}

    run(scenario())


def test_an_adoption_returns_no_sectors_to_a_lease_whose_shrinking_may_still_arrive(vg):
    async def scenario():
        node = vg.node
        await vg.use(X)
        node.store.out_of_reach = True
        assert await node.leases.change_terms([resource("x")], lambda _: Claim(resource("x"), extents=((100, 5),)))
        node.store.out_of_reach = False
        await node.leases.adopt_with_facts()
        assert not node.leases.is_covered(volume(X, 100, 10))

    run(scenario())


@pytest.mark.parametrize("disk", [B, ResourceId("wwn-not-seen-here")])
def test_an_open_disk_keeps_the_lease_of_a_change_after_the_metadata_was_granted_again(vg, disk):
    change = child_resource(disk, "lv-x", CHANGE)
    vg.node.devices.entries.set_leases(
        {change: GuardLease(GuardLeaseState.LIVE, 7), child_resource(B, METADATA): GuardLease(GuardLeaseState.LIVE, 8)}
    )
    assert vg.node.devices.entries.devices_keeping(change) == [SECOND]


@pytest.mark.parametrize(("first", "before"), [(200, ""), (1000, "partx --update /dev/sda; ")])
def test_a_volume_that_has_moved_beyond_the_old_end_of_its_partition_needs_that_updated_first(vg, first, before):
    vg.node.add(replace(vg.node.there[SECOND], start=2048, size_bytes=1000 * 512, below=(DISK,)))
    vg.written["x"] = first, 10
    assert run(vg.open(X)).remedy == f"{before}lvchange --refresh vg/x"


def test_no_remedy_takes_the_kernel_name_of_a_map_on_a_volume_for_its_group(vg):
    luks = DevNum(253, 7)
    vg.node.add(replace(vg.node.there[X], dev=luks, name="dm-7", aliases=(str(resource("x")),), below=(X, SECOND)))
    vg.node.store.hold(B)
    assert run(vg.open(luks)).remedy == f"enforcer who {B}"
