# SPDX-License-Identifier: GPL-2.0-or-later
"""On a shared store, the history of fencings and the boots of other nodes are known before their first lease."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_node import ME, OTHER, B, run, turn
from test_manager_fencings import FENCED, SCSI, UNDER_WAY, Lab, done, silent
from test_manager_fencings import lab as lab

from enforcer.cluster.view import FencingEvent, NoCluster
from enforcer.daemon.fencing.manager_fencings import SETTLE_S
from enforcer.model.lease import Holder, NodeRecord
from enforcer.util.errors import StoreUnavailable
from tools.rig.leases import lab_fencings

REBOOTED = replace(OTHER, boot_id="boot-10")


@pytest.fixture
def idle(lab: Lab) -> Lab:
    """No other node has a lease or a session."""
    lab.node.store.records.clear()
    lab.fencings = lab_fencings(lab.view, lab.node.store, ME.node, shared_store=True)
    return lab


def poll(lab: Lab, at_s: float, *told: FencingEvent, live: Holder | None = None) -> None:
    async def once() -> None:
        task = asyncio.create_task(lab.fencings.run())
        await turn(20)
        task.cancel()

    lab.now_s, lab.view.told = at_s, told
    lab.node.store.seen = tuple(NodeRecord(each, "", (), live=True) for each in (ME, live) if each)
    run(once())


def test_a_fencing_soon_after_the_first_lease_counts(idle: Lab) -> None:
    poll(idle, 0)
    idle.node.store.hold(B)
    poll(idle, 100)
    assert idle.look(110, done(108)) == {OTHER.node} and idle.recorded == FENCED


@pytest.mark.parametrize("was_silent", [False, True])
def test_a_fencing_counts_although_no_snapshot_has_shown_the_lease_before(idle: Lab, was_silent: bool) -> None:
    poll(idle, 0, live=OTHER)
    poll(idle, 100, live=OTHER)
    if was_silent:
        silent(idle, 102)
        poll(idle, 103, live=OTHER)
    idle.node.store.hold(B)
    assert idle.look(104, done(103.5)) == {OTHER.node} and idle.recorded == FENCED


@pytest.mark.parametrize("first", [UNDER_WAY, done(99)])
def test_a_boot_that_is_first_seen_after_the_fencing_began_keeps_its_lease(idle: Lab, first: FencingEvent) -> None:
    poll(idle, 0, live=OTHER)
    poll(idle, 95, live=OTHER)
    poll(idle, 100, first, live=REBOOTED)
    idle.node.store.hold(B, REBOOTED)
    for at_s in 105, 200:
        poll(idle, at_s, done(103))
    assert idle.tried == 0


def test_a_fencing_that_found_no_lease_frees_none_that_is_taken_later(idle: Lab) -> None:
    """The node has run on, and the device that did not take its power is no longer configured."""
    poll(idle, 0, live=OTHER)
    poll(idle, 50, live=OTHER)
    poll(idle, 60, done(55, doubt=SCSI), live=OTHER)
    idle.node.store.hold(B)
    poll(idle, 70, done(55))
    assert idle.tried == 0
    assert idle.look(80, done(55), done(75)) == {OTHER.node}


def test_the_history_that_comes_late_after_the_start_is_still_old(idle: Lab) -> None:
    poll(idle, 0, live=OTHER)
    idle.node.store.hold(B)
    for at_s in SETTLE_S - 10, SETTLE_S + 10:
        poll(idle, at_s, done(15))
    assert idle.tried == 0


def test_nothing_is_polled_without_a_shared_store_or_without_a_manager(
    idle: Lab, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    idle.view.told = StoreUnavailable("it was asked")
    run(lab_fencings(idle.view, idle.node.store, ME.node).refresh())
    assert "it was asked" not in caplog.text
    run(idle.fencings.refresh())
    assert "it was asked" in caplog.text
    idle.node.store.calls.clear()
    run(lab_fencings(NoCluster(), idle.node.store, ME.node, shared_store=True).run())
    assert not idle.node.store.calls
