# SPDX-License-Identifier: GPL-2.0-or-later
"""What a fencing by a real cluster means for the leases of the node that it struck, in a real etcd.

The tests run in order on one cluster. First it has a fence device that cuts nodes off their storage, and that unfences
each node that joins; later it has a power switch.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_leases import Leases
from lab_pacemaker import Lab, loop_device, wait_for

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
NOT_MANAGED = "/dev/not-managed"
ZONES = ("UTC", "Asia/Kolkata", "America/St_Johns")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, root: Path | None) -> Iterator[Lab]:
    place = tmp_path_factory.mktemp("fencings")
    with loop_device(place) as device, Lab(place, device, root=root) as lab:
        lab.fence_by_storage()
        yield lab


@pytest.fixture(scope="module")
def leases(lab: Lab) -> Iterator[Leases]:
    with Leases(lab) as leases:
        yield leases


@pytest.mark.ci
def test_a_cluster_that_unfences_its_nodes_is_healthy(lab: Lab) -> None:
    wait_for("each node to be unfenced", lambda: {("on", node.name) for node in lab.nodes} <= {*lab.power.storage})
    wait_for("the resource is started", lab.active)
    for node in lab.nodes:
        assert node.reasons(NOT_MANAGED) == ["Pacemaker does not manage it"]
    assert lab.refused() == []


def test_a_node_that_was_cut_off_its_storage_runs_on_and_keeps_its_leases_until_somebody_answers_for_it(
    lab: Lab, leases: Leases
) -> None:
    holder, *others = lab.nodes
    held = leases.wanted_by(holder, "storage")
    waiting = [leases.wanted_by(node, "storage") for node in others]
    assert held.said() == ["granted"]
    leases.settle()
    holder.cut()
    for watch in waiting:
        watch.until(f"pacemaker has fenced {holder.name}, but fence_lab_storage may leave a node on")
    assert holder.space is not None and holder.pids("corosync"), "it runs on"
    leases.pass_by()
    assert all("granted" not in watch.said() for watch in waiting)
    boot = str(held.lines[0]["boot"])
    command = f"enforcer fence confirm {holder.name} --boot-id {boot}"
    assert all(command in str(watch.lines[-1]["remedy"]) for watch in waiting), waiting[0].lines[-1]
    leases.confirm(holder.name, boot)
    wait_for("somebody to get it", lambda: any("granted" in watch.said() for watch in waiting))
    leases.end()
    holder.power_off()
    holder.boot()
    unfenced = lab.power.storage.count(("on", holder.name))
    lab.up([holder])
    wait_for("it to be unfenced", lambda: lab.power.storage.count(("on", holder.name)) > unfenced)


def test_a_node_whose_power_was_taken_loses_its_leases(lab: Lab, leases: Leases) -> None:
    lab.fence_by("power")
    holder, *others = lab.nodes
    assert leases.wanted_by(holder, "power").said() == ["granted"]
    waiting = [leases.wanted_by(node, "power") for node in others]
    leases.settle()
    holder.cut()
    wait_for("somebody to get it", lambda: any("granted" in watch.said() for watch in waiting))
    assert lab.power.asked == [holder.name]


def test_a_fencing_is_the_same_in_every_time_zone(lab: Lab) -> None:
    """And the same instant, by this machine's clock."""
    node = lab.nodes[-1]
    wait_for("no fencing to be under way", lambda: node.reasons(NOT_MANAGED) == ["Pacemaker does not manage it"])
    told = list[object]()
    for zone in ZONES:  # nothing is told as long as Pacemaker does not answer
        wait_for("an answer", lambda zone=zone: told.append(node.ask(NOT_MANAGED, zone=zone)["fencings"]) or told[-1])
    told = [each for each in told if each]
    assert told == [told[0]] * len(ZONES)
    assert isinstance(told[0], list)
    assert all(0 <= time.time() - fencing["at_s"] < 900 for fencing in told[0])
