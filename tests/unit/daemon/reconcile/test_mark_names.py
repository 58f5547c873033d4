# SPDX-License-Identifier: GPL-2.0-or-later
"""A node publishes the names that it has in marks, and the uses that its guard does not cover yet."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_node import SECOND, B, make_node, run, turn

from enforcer.daemon.leases.disk_leases import DiskLeaseSignal
from enforcer.daemon.reconcile import mark_names
from enforcer.daemon.reconcile.mark_names import MarkNames
from enforcer.model.disks.disk_facts import ANY_LUN, PublishedFacts, read
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import METADATA, VOLUME

MINE = PublishedFacts(frozenset({B.lun}))
IDLE = replace(MINE, unleased=frozenset())


class Publisher:
    def __init__(self, node, monkeypatch):
        self.node, self.host = node, "node-1"
        self._patch = monkeypatch
        node.devices.uses.first_scan_pending = False
        self._names = MarkNames("node-1", node.sysfs, node.devices, node.leases)
        monkeypatch.delenv("LVM_SYSTEM_DIR", raising=False)
        system = SimpleNamespace(uname=lambda: SimpleNamespace(nodename=self.host), environ=os.environ)
        monkeypatch.setattr(mark_names, "os", system)
        monkeypatch.setattr(mark_names, "boot_ns", node.now)
        (node.sysfs / "etc/lvm").mkdir(parents=True)
        (node.sysfs / "etc/machine-id").write_text(f"{7:032x}\n")

    def source(self, name):
        settings = 'local { system_id = "ha2" extra_system_ids = ["stranger"] } global/system_id_file = "/etc/id"'
        (self.node.sysfs / "etc/id").write_text("filed\n")
        (self.node.sysfs / "etc/lvm/lvmlocal.conf").write_text(f'{settings} global/system_id_source = "{name}"')

    def is_due_at_once(self, leased):
        async def wait():
            disk_leases = DiskLeaseSignal()
            await self.node.hold(self.node.there[SECOND])
            disk_leases.on_leases_changed({leased: None}, [leased])
            waiting = asyncio.create_task(self._names.wait_until_due(disk_leases.next_change, 3600))
            await turn()
            return waiting.done()

        async def here(work, *arguments):
            return work(*arguments)

        self._patch.setattr(mark_names.asyncio, "to_thread", here)
        return run(wait())

    def heard(self):
        return read(run(self._names.add_names(MINE)).entries())


@pytest.fixture
def publisher(tmp_path, monkeypatch):
    return Publisher(make_node(tmp_path, monkeypatch), monkeypatch)


def test_a_node_with_one_name_publishes_no_other(publisher):
    publisher.source("uname")
    assert publisher.heard() == IDLE


@pytest.mark.parametrize(
    ("source", "own"),
    [("uname", "db1.example.org"), ("lvmlocal", "ha2"), ("file", "filed"), ("machineid", f"{7:032x}"), ("none", "")],
)
def test_it_publishes_its_host_name_and_its_own_system_id_but_no_extra_one(publisher, source, own):
    publisher.host = "db1.example.org"
    publisher.source(source)
    assert publisher.heard() == replace(IDLE, host="db1.example.org", system_id=own)


def test_new_settings_are_read_after_a_lease_or_a_minute_and_a_new_host_name_at_once(publisher):
    publisher.heard()
    publisher.source("lvmlocal")
    assert not publisher.heard().system_id
    run(publisher.node.hold(publisher.node.there[SECOND]))
    assert publisher.heard().system_id == "ha2"
    publisher.source("uname")
    publisher.node.pass_s(60)
    assert not publisher.heard().system_id
    publisher.host = "db1"
    assert publisher.heard().system_id == "db1"


@pytest.mark.parametrize(
    ("source", "path", "at_once"),
    [("file", (), True), ("file", (METADATA,), True), ("file", (f"{VOLUME}1",), False), ("lvmlocal", (), False)],
)
def test_a_lease_that_may_write_a_new_system_id_makes_the_round_due_at_once(publisher, source, path, at_once):
    publisher.source("lvmlocal")
    publisher.heard()
    publisher.source(source)
    assert publisher.is_due_at_once(ResourceId(B.lun, path)) is at_once


@pytest.mark.parametrize("source", ["lvmlocal", "unknown to this version"])
def test_it_names_a_lun_that_it_uses_until_it_has_the_lease(publisher, source):
    node = publisher.node
    publisher.source(source)
    node.count(SECOND, uses=1, unpermitted=1)
    assert publisher.heard().unleased == set()
    node.count(SECOND, uses=1)
    assert publisher.heard().unleased == {B.lun}
    assert run(node.leases.acquire_for_existing_use(node.there[SECOND], budget_s=60)) is None
    assert publisher.heard().unleased == set()
    node.devices.uses.first_scan_pending = True
    assert publisher.heard().unleased == {ANY_LUN}


def test_older_nodes_take_the_new_entries_for_descriptions_without_a_size():
    more = replace(MINE, host="db1", system_id="1234", unleased=frozenset(map(str, range(21)))).entries()
    assert read(more).unleased == {ANY_LUN}
    for entry in (more | IDLE.entries()) - MINE.entries():
        kind, size, _ = entry.split(":")
        assert kind == "about-disk" and not size.isdecimal()
