# SPDX-License-Identifier: GPL-2.0-or-later
"""What a boot's record of its name in the cluster manager changes about its fencings, and what it does not."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from lab_node import ME, OTHER, run, turn

from enforcer.cluster.own_manager_name import OwnManagerName
from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
from enforcer.model.lease import Holder, NodeRecord
from enforcer.model.manager_names import entry
from tests.unit.daemon.fencing.test_manager_fencings import FENCED, Lab, done, silent
from tests.unit.daemon.fencing.test_manager_fencings import lab as lab
from tools.rig.leases import lab_fencings

THIRD = replace(OTHER, node="db", boot_id="boot-of-db")


@pytest.fixture
def shared(lab: Lab) -> Lab:
    lab.fencings = lab_fencings(lab.view, lab.node.store, ME.node, shared_store=True)
    return lab


def poll(lab: Lab, at_s: float, names: dict[Holder, str], clusters: dict[Holder, str] | None = None) -> None:
    async def once() -> None:
        task = asyncio.create_task(lab.fencings.run())
        await turn(20)
        task.cancel()

    lab.now_s, lab.view.told = at_s, ()
    entries = {x: entry(x.boot_id, name, (clusters or {}).get(x, "")) for x, name in names.items()}
    lab.node.store.seen = tuple(NodeRecord(x, "", (each,), live=True) for x, each in entries.items())
    run(once())


def test_a_boot_that_records_the_name_of_its_node_is_not_counted_again(shared: Lab) -> None:
    poll(shared, 0, {OTHER: ""})
    poll(shared, 100, {OTHER: ""})
    silent(shared, 102)  # as when the other node's Pacemaker joins
    poll(shared, 105, {OTHER: ""})
    poll(shared, 110, {OTHER: OTHER.node})
    assert shared.look(120, done(118)) == {OTHER.node} and shared.recorded == FENCED


@pytest.mark.parametrize("recorded", ["db", "DB"])
def test_a_name_that_also_fits_a_node_without_a_record_frees_nothing_in_any_case(shared: Lab, recorded: str) -> None:
    for at_s in (0, 100):
        poll(shared, at_s, {OTHER: recorded, THIRD: ""})
    assert not shared.look(110, done(108, "db")) and not shared.recorded
    assert [each.subject for each in shared.fencings.names.findings()] == [recorded]


@pytest.mark.parametrize(
    ("ours", "theirs", "frees"),
    [("east", "west", False), ("east", "east", True), ("east", "", True), ("", "west", True)],
)
def test_a_fencing_frees_no_lease_of_a_boot_in_another_cluster(
    shared: Lab, ours: str, theirs: str, frees: bool
) -> None:
    for at_s in (0, 100):
        poll(shared, at_s, {ME: "web", OTHER: "db"}, {ME: ours, OTHER: theirs})
    assert bool(shared.look(110, done(108, "db"))) == bool(shared.recorded) == frees


def test_the_next_daemon_publishes_the_cluster_that_the_cib_has_named(tmp_path: Path) -> None:
    options = '<cluster_property_set id="o"><nvpair id="n" name="cluster-name" value="east"/></cluster_property_set>'
    cib = f"<configuration><crm_config>{options}</crm_config><resources/></configuration>"
    before = OwnManagerName(tmp_path, "boot", lambda: None)
    before.on_manager_answer("db", read_configuration(cib.encode()).cluster)
    assert before.entry() == OwnManagerName(tmp_path, "boot", lambda: None).entry() == entry("boot", "db", "east")
