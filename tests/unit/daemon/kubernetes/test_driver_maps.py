# SPDX-License-Identifier: GPL-2.0-or-later
"""A driver's map loads without a lease only if each use of it is judged, and it writes nothing by itself."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_court import TABLE, refuses
from lab_machine import three_luns
from lab_node import DISK, SAN, SECOND, A, B, disk, run

from enforcer.daemon.devices.guard.passive_maps import PassiveMaps
from enforcer.daemon.kubernetes import driver_maps
from enforcer.daemon.kubernetes.driver_maps import DriverMapStage
from enforcer.daemon.requests.judge import NO_PODS
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Match, RuleMode
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from tools.rig.machine import Machine, lv_uuid

MAP = DevNum(253, 0)
LINEAR = DmTarget(0, 2048, "linear", b"8:16 0")
INTEGRITY = DmTarget(0, 2048, "integrity", b"8:16 0 4 J 0")
PLAIN = DmTable("pv", "", MAP, (LINEAR,))
OF_THE_MAP = replace(SAN, id="map", match=Match(device=("dm:pv",)))


@pytest.fixture
def maps(court, node, monkeypatch):
    """A pod waits for a shared block volume."""

    async def waits(_bound):
        return True

    (node.sysfs / "proc/self").mkdir(parents=True)
    (node.sysfs / "proc/self/mountinfo").touch()
    monkeypatch.setattr(dmtable, "with_map_identity", lambda _disks, told: replace(court.table, targets=told.targets))
    made = PassiveMaps(node.devices, node.current, node.disks)
    stage = DriverMapStage(
        SimpleNamespace(has_unbound_shared_block=waits), made, node.devices.catalogue, node.leases, node.disks
    )
    court.pods = replace(NO_PODS, load=stage.load)
    court.table = PLAIN
    return made


def loads_freely(court):
    """Another node has the disk, so a table that needs the lease is refused."""
    court.node.store.hold(B)
    verdict = court.judge(TABLE)[1]
    assert verdict.carrier != refuses(verdict), verdict
    return verdict.carrier


@pytest.mark.parametrize(
    ("change", "free"),
    [
        ({}, True),
        ({"targets": (LINEAR, INTEGRITY)}, False),
        ({"targets": (LINEAR, replace(LINEAR, params=b"8:0 0"))}, False),
        ({"uuid": lv_uuid("a")}, False),
        ({"uuid": "part1-disk"}, False),
    ],
    ids=["linear", "it writes by itself", "two disks", "a logical volume", "a partition"],
)
def test_only_a_passive_map_of_one_disk_loads_without_a_lease(court, maps, change, free):
    court.table = replace(PLAIN, **change)
    assert loads_freely(court) is free


@pytest.mark.parametrize("mode", [RuleMode.OFF, RuleMode.AUDIT])
def test_a_map_whose_uses_would_pass_needs_the_lease_of_its_disk(court, maps, mode):
    court.rules(replace(OF_THE_MAP, mode=mode), SAN)
    assert not loads_freely(court)


@pytest.mark.parametrize(
    ("lun", "uses", "free"),
    [(B, 0, True), (B, 1, False), (A, 0, False)],
    ids=["idle", "in use without its lease", "on another LUN"],
)
def test_a_new_table_leads_no_open_file_to_a_disk_without_its_lease(court, node, maps, lun, uses, free):
    node.add(disk(MAP, "dm-0", lun, below=(SECOND if lun == B else DISK,), size_bytes=1 << 20))
    node.count(MAP, uses=uses)
    assert loads_freely(court) is free


def test_a_map_in_use_gets_a_new_table_under_its_lease(court, node, maps):
    run(node.take(node.add(disk(MAP, "dm-0", B, below=(SECOND,), size_bytes=1 << 20))))
    node.count(MAP, uses=1)
    assert court.judge(TABLE)[1].carrier


def test_a_table_on_a_leased_disk_does_not_wait_for_a_silent_api_server(court, node, maps, monkeypatch):
    silent = SimpleNamespace(has_unbound_shared_block=lambda _: asyncio.Event().wait())
    court.pods = replace(
        NO_PODS, load=DriverMapStage(silent, maps, node.devices.catalogue, node.leases, node.disks).load
    )
    monkeypatch.setattr(driver_maps, "FIND_S", 0)
    run(node.take(node.there[SECOND]))
    assert court.judge(TABLE)[1].token


@pytest.mark.parametrize(("tables", "carried"), [((LINEAR,), True), ((INTEGRITY, LINEAR), False)])
def test_a_map_is_no_use_of_its_disk_until_it_gets_a_table_that_writes(maps, tmp_path, monkeypatch, tables, carried):
    machine = three_luns(Machine(tmp_path / "machine"))
    machine.dm(0, "pv", "", "sdb")
    monkeypatch.setattr(dmtable, "all_targets", lambda *_: tables)
    identities = machine.ids()
    assert not identities.is_held_only_by_carriers(SECOND), "with another store, every such map is a use"
    identities.passive = maps.is_passive
    assert identities.is_held_only_by_carriers(SECOND) is carried
