# SPDX-License-Identifier: GPL-2.0-or-later
"""A use from before the counting keeps its lease, also if a counted file hides it from the first look."""

from __future__ import annotations

import threading

import pytest
from lab_node import DISK, ME, PART, SAN, SECOND, A, B, run
from lab_reconciling import Round
from lab_waiting import HANG_S

from enforcer.daemon.usage import uncounted_uses
from enforcer.kernel.abi import GuardState
from enforcer.storage.disk_access import WaitPolicy
from enforcer.storage.usage.scan import Usage, WritingProcess

DATABASE = Usage(writers=[WritingProcess(7, "database")])


@pytest.fixture
def turn(node, tmp_path):
    return Round(node, tmp_path / "seen.json")


async def leased_later(turn):
    turn.node.pass_s(20)
    await turn.node.leases.releaser.release_unused()
    return set(turn.node.store.ours())


@pytest.mark.parametrize("older", [DATABASE, Usage(mounted_at=["/srv"]), Usage(swap=True), Usage(claimed=True)])
@pytest.mark.parametrize("guarded_later", [False, True])
def test_the_lease_outlasts_the_counted_files_beside_an_older_use(node, turn, older, guarded_later):
    async def scenario():
        node.used[SECOND] = older
        node.count(SECOND, 1)
        turn.start()
        if guarded_later:
            turn.guard()
            await turn.go(2)
            turn.guard(SAN)
        await turn.go(3)
        node.count(SECOND, 0)
        assert await leased_later(turn) == {B}
        assert node.devices.known[SECOND].device.in_use == older.describe()
        node.used.clear()
        assert await leased_later(turn) == set()

    run(scenario())


def test_an_older_use_gets_a_lease_if_the_counted_files_never_had_one(node, turn):
    async def scenario():
        node.used[SECOND] = DATABASE
        node.count(SECOND, 1)
        node.store.hold(B)
        await turn.go(3)
        node.count(SECOND, 0)
        node.store.records.clear()
        await turn.go()
        assert set(node.store.ours()) == {B}

    run(scenario())


@pytest.mark.parametrize(("readers", "looks"), [(0, 0), (1, 1)])
def test_a_device_is_cleared_once_and_a_reader_keeps_no_lease(node, turn, readers, looks):
    async def scenario():
        node.openers[SECOND] = readers
        node.used[SECOND] = DATABASE
        node.count(SECOND, 1)
        await turn.go(3)
        node.scans = 0
        node.count(SECOND, 0)
        node.used.clear()
        for _ in range(3):
            assert await leased_later(turn) == set()
            await node.hold(node.there[SECOND])
        assert node.scans == looks

    run(scenario())


def test_a_slow_first_scan_keeps_only_the_leases_of_open_disks(node, turn, monkeypatch):
    ends = threading.Event()
    monkeypatch.setattr(uncounted_uses, "SCAN_TIMEOUT_S", 0)
    monkeypatch.setattr(node.disks, "scan_uses", lambda: ends.wait(HANG_S) and {})
    monkeypatch.setattr("enforcer.daemon.leases.release.releaser.PROCESS_SCAN_WAIT", WaitPolicy(0))

    async def scenario():
        node.openers[DISK] = 1
        await turn.go()
        try:
            for dev in (PART, SECOND):
                await node.hold(node.there[dev])
            assert {resource.lun for resource in await leased_later(turn)} == {A.lun}
        finally:
            ends.set()

    run(scenario())


@pytest.mark.parametrize(
    ("older", "usable"),
    [(DATABASE, True), (Usage(mounted_at=["/srv"], read_only=True), False), (Usage(written=True), False)],
    ids=["a writer", "a read-only mount", "an unknown user who may have gone"],
)
def test_only_a_use_that_writes_now_spares_later_callers_the_checks(node, turn, older, usable):
    async def scenario():
        node.used[SECOND] = older
        await turn.go(3)
        assert set(node.store.ours()) == {B}
        assert (node.state(SECOND) is GuardState.LIVE) == usable
        await node.take(node.devices.known[SECOND].device)
        assert node.state(SECOND) is GuardState.LIVE

    run(scenario())


@pytest.mark.parametrize("adopted", [False, True])
def test_a_left_over_count_beside_a_reader_makes_no_lease_usable(node, turn, adopted):
    async def scenario():
        if adopted:
            node.store.hold(B, ME)
        node.count(SECOND, inflight=1)
        node.openers[SECOND] = 1
        await turn.go(3)
        assert set(node.store.ours()) == {B} and node.state(SECOND) is GuardState.FREE

    run(scenario())
