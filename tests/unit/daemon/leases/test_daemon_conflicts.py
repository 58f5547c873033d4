# SPDX-License-Identifier: GPL-2.0-or-later
"""In use here and leased elsewhere: told to the other node through the store, shouted on both, refused on both."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from lab_node import ME, OTHER, SECOND, B, Node, run
from lab_reconciling import Round
from lab_volumes import X, Y, resource, volume

from enforcer.cluster.view import NoCluster, Opinion, OpinionKind, UseQuery
from enforcer.daemon.leases import conflicts
from enforcer.daemon.reporting import descriptions
from enforcer.keeper.watchdog_feeding import has_guarded_use
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardState
from enforcer.storage.usage.scan import Usage
from enforcer.stores.conflict_board import DoubleUse
from enforcer.util.errors import StoreUnavailable

MOUNTED = Usage(mounted_at=["/srv"])
NEIGHBOURS = DoubleUse(OTHER.node, OTHER.boot_id, B, "sdz is mounted at /mnt", ("node-1",))


@dataclass
class Wall:
    """A board whose other side is the test's."""

    theirs: tuple[DoubleUse, ...] = ()
    mine: tuple[DoubleUse, ...] = ()
    posts: int = 0
    silent: bool = False

    async def publish_conflicts(self, mine: Sequence[DoubleUse]) -> None:
        self.mine, self.posts = tuple(mine), self.posts + 1

    async def read_conflicts(self) -> tuple[DoubleUse, ...]:
        if self.silent:
            raise StoreUnavailable("the lease store did not answer")
        return (*self.mine, *self.theirs)


class Pacemaker(NoCluster):
    """It runs on node-2 what is in use here."""

    async def opinion(self, use: UseQuery) -> Opinion:
        return Opinion(OpinionKind.OBJECTS, "Pacemaker runs fs on node-2", holder="node-2")


class Turn(Round):
    """Rounds with such a board."""

    wall: Wall

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.notices if kind.startswith("conflict")]


@pytest.fixture
def turn(node: Node, tmp_path: Path) -> Turn:
    wall = Wall()
    made = Turn(node, tmp_path / "seen.json", board=wall)
    made.wall = wall
    return made


def closing_during_each_look(node: Node, monkeypatch: pytest.MonkeyPatch, *, ends: bool) -> None:
    """A counted file of the disk is closed while the look goes on. ``ends``: it was the use that the look has seen."""

    def uses() -> dict:
        found, key = node.found(), SECOND.to_kernel()
        node.tables.ledger[key] = abi.LedgerEntry(opened=node.leases.uses.close_count(SECOND) + 1)
        if ends:
            node.used.clear()
        return found

    node.used[SECOND] = MOUNTED
    monkeypatch.setattr(node.disks, "scan_uses", uses)


@pytest.mark.parametrize("elsewhere", [True, False])
def test_a_use_that_ended_during_the_scan_is_no_conflict_and_takes_no_lease(turn: Turn, monkeypatch, elsewhere) -> None:
    if elsewhere:
        turn.node.store.hold(B)
    closing_during_each_look(turn.node, monkeypatch, ends=True)
    run(turn.go(3))
    assert turn.kinds == [] and turn.wall.posts == 0 and "acquire" not in turn.node.store.calls
    assert not turn.node.devices.uses.has_uncounted_use([SECOND])


def test_files_that_are_closed_all_the_time_hide_no_real_use(turn: Turn, monkeypatch) -> None:
    turn.node.store.hold(B)
    closing_during_each_look(turn.node, monkeypatch, ends=False)
    run(turn.go())
    assert turn.kinds == ["conflict"]


def test_a_use_that_cannot_be_read_again_is_a_conflict_once_a_later_scan_has_seen_it(turn: Turn, monkeypatch) -> None:
    turn.view = Pacemaker()
    turn.node.used[SECOND] = MOUNTED
    turn.start()
    monkeypatch.setattr(turn.node.disks, "scan_uses", lambda: dict(turn.node.used))
    run(turn.go())
    assert B in turn.node.store.ours() and turn.kinds == []
    run(turn.go())
    assert turn.kinds == ["conflict"]


def test_a_use_of_what_another_holds_is_posted_and_shouted(turn: Turn, caplog: pytest.LogCaptureFixture) -> None:
    turn.node.store.hold(B)
    turn.node.used[SECOND] = MOUNTED
    run(turn.go(3))
    assert turn.wall.mine == (DoubleUse("node-1", "boot-1", B, "sdb is mounted at /srv", ("node-2",)),)
    assert turn.wall.posts == 1 and turn.kinds == ["conflict"], "said once"
    (loud,) = [r for r in caplog.records if r.levelno == logging.CRITICAL]
    assert "IN USE ON TWO NODES: wwn-b: sdb is mounted at /srv here, and leased to node-2" in loud.getMessage()


def test_a_second_use_that_only_the_cluster_manager_knows_of_is_reported(
    turn: Turn, caplog: pytest.LogCaptureFixture
) -> None:
    """The store knows no holder of it, so there is nobody to tell through the board: here it is said all the same."""

    turn.view = Pacemaker()
    turn.node.used[SECOND] = MOUNTED
    turn.start()
    run(turn.go(3))
    said = "sdb is mounted at /srv here, and Pacemaker runs fs on node-2"
    assert turn.notices == [("conflict", said)] and turn.conflicts.warnings == [said]
    assert f"IN USE WITHOUT A LEASE: {said}" in caplog.text


def test_the_warning_of_a_use_without_a_lease_ends_with_that_use(turn: Turn) -> None:
    turn.view = Pacemaker()
    turn.node.used[SECOND] = MOUNTED
    turn.start()
    run(turn.go(3))
    turn.node.used.clear()
    turn.uncounted.request_scan()  # in the daemon, the release looks
    run(turn.go(3))
    assert turn.kinds == ["conflict", "conflict-over"] and turn.conflicts.warnings == []


def test_a_counted_use_is_a_conflict_in_every_round(turn: Turn) -> None:
    turn.node.store.hold(B)
    turn.node.count(SECOND, uses=1)
    run(turn.go(6))
    assert turn.wall.posts == 1 and turn.kinds == ["conflict"]


def test_a_use_of_sectors_that_are_leased_under_another_name_is_a_conflict(turn: Turn, monkeypatch) -> None:
    async def silence(call: str) -> None:
        if call == "acquire":
            raise StoreUnavailable("the lease store did not answer")

    turn.node.add(volume(X, 100, 10))
    turn.node.store.hold(resource("y"), extents=((105, 10),))
    turn.node.count(X, uses=1)
    run(turn.go(3))
    assert [(use.resource, use.holders) for use in turn.wall.mine] == [(resource("y"), ("node-2",))]
    turn.node.store.during = silence
    monkeypatch.setattr(conflicts.StackNames, "describe_use", lambda *_: "the same use, in other words")
    run(turn.go(2))
    assert turn.wall.mine and "conflict-over" not in turn.kinds


def test_a_stack_is_reported_once_by_the_name_of_its_top(turn: Turn) -> None:
    turn.node.add(volume(X, 100, 10))
    turn.node.add(replace(volume(Y, 200, 10), below=(X, SECOND)))
    turn.node.store.hold(B)
    turn.node.used.update({X: Usage(holders=("dm-5",)), Y: MOUNTED})
    run(turn.go(3))
    assert {use.resource for use in turn.wall.mine} == {resource("x"), resource("y")}
    (note,) = (said for kind, said in turn.notices if kind == "conflict")
    assert note == "IN USE ON TWO NODES: wwn-b: vg/y is mounted at /srv here, and leased to node-2"
    assert len(descriptions.describe_conflicts(turn.wall.mine)) == 1


def test_the_holder_learns_of_it_and_raises_the_alarm_too(turn: Turn, caplog: pytest.LogCaptureFixture) -> None:
    turn.node.store.hold(B, ME)
    turn.node.count(SECOND, uses=1)
    turn.wall.theirs = (NEIGHBOURS,)
    run(turn.go(3))
    assert turn.kinds == ["conflict"] and turn.wall.posts == 0
    assert "wwn-b: sdz is mounted at /mnt on node-2, which has no lease of it" in caplog.text
    assert "IN USE ON TWO NODES" in turn.conflicts.warnings[0], "status shows it"


def test_nothing_new_begins_on_the_holder(turn: Turn) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B, ME)
        turn.node.count(SECOND, uses=1)
        await turn.go()
        assert turn.node.state(SECOND) is GuardState.LIVE
        turn.wall.theirs = (NEIGHBOURS,)
        await turn.go()
        assert turn.node.state(SECOND) is GuardState.FREE, "so that whoever comes has to ask"
        assert turn.node.held()[B][1] == "live", "but the lease stays"
        turn.wall.theirs = ()
        await turn.go()
        assert turn.node.state(SECOND) is GuardState.LIVE and turn.kinds == ["conflict", "conflict-over"]

    run(scenario())


def test_a_node_that_does_not_hold_it_raises_no_alarm_but_refuses(turn: Turn) -> None:
    turn.wall.theirs = (NEIGHBOURS,)
    run(turn.go(2))
    assert turn.kinds == [] and "in use on two nodes" in turn.node.devices.table.double_use_reason(
        turn.node.there[SECOND]
    )


@pytest.mark.parametrize("counted", [False, True])
def test_it_is_over_when_the_use_ends(turn: Turn, counted: bool) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B)
        turn.node.count(SECOND, uses=int(counted))
        turn.node.used = {} if counted else {SECOND: MOUNTED}
        await turn.go(3)
        turn.node.count(SECOND, uses=0)
        turn.node.used = {}
        await turn.go(2)
        assert turn.wall.mine == () and turn.kinds == ["conflict", "conflict-over"]
        detail = f"sdb is {'in use' if counted else 'mounted at /srv'} here, and leased to node-2"
        assert turn.facts["conflict"] == turn.facts["conflict-over"] == {"resource": str(B), "detail": detail}
        assert turn.conflicts.warnings == []
        assert turn.node.devices.table.double_use_reason(turn.node.there[SECOND]) == ""

    run(scenario())


def test_a_silent_store_ends_no_conflict(turn: Turn) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B, ME)
        turn.node.count(SECOND, uses=1)
        turn.wall.theirs = (NEIGHBOURS,)
        await turn.go(2)
        turn.wall.silent = True
        await turn.go(2)
        assert turn.node.state(SECOND) is GuardState.FREE and turn.kinds == ["conflict"]

    run(scenario())


def test_an_acquire_without_an_answer_ends_no_conflict(turn: Turn) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B)
        turn.node.used[SECOND] = MOUNTED
        await turn.go(2)

        async def silence(call: str) -> None:
            if call == "acquire":
                raise StoreUnavailable("the lease store did not answer")

        turn.node.store.during = silence
        await turn.go(2)
        assert turn.wall.mine and "conflict-over" not in turn.kinds

    run(scenario())


def test_what_an_earlier_daemon_published_is_withdrawn(turn: Turn) -> None:
    turn.wall.mine = (DoubleUse("node-1", "boot-1", B, "sdb is in use", ("node-2",)),)
    run(turn.go())
    assert not turn.wall.mine and turn.kinds == []


def test_the_keeper_still_counts_the_older_use_of_a_holder_in_a_conflict(turn: Turn) -> None:
    turn.node.used[SECOND] = MOUNTED
    run(turn.go(2))
    turn.wall.theirs = (NEIGHBOURS,)
    run(turn.go())
    assert turn.node.state(SECOND) is GuardState.FREE and has_guarded_use(turn.node.tables)
