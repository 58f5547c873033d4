# SPDX-License-Identifier: GPL-2.0-or-later
"""Of the fencings that a cluster manager tells of, only those count that certainly ended the boot with the leases."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest
from lab_node import ME, OTHER, A, B, Node, run
from lab_view import View

from enforcer.cluster.view import FencingEvent, NoCluster
from enforcer.daemon.fencing import manager_fencings as module
from enforcer.daemon.fencing.manager_fencings import SETTLE_S
from enforcer.model.lease import Denied, HeldLease, LeaseStatus, Liveness
from enforcer.util.errors import EnforcerError, StoreUnavailable
from tools.rig.leases import lab_fencings

START_S = 1_000_000.0  # what the clock on the wall says when a test begins
SCSI = "fence_scsi may leave a node on"


def done(at_s: float, node: str = OTHER.node, doubt: str = "") -> FencingEvent:
    """A fencing that was done so many seconds after the start of the test."""
    return FencingEvent(node, "key", done=True, at_s=START_S + at_s, uncertain_reason=doubt)


UNDER_WAY = FencingEvent(OTHER.node, "key", done=False)
ABANDONED = replace(UNDER_WAY, abandoned=True)


@dataclass
class Lab:
    """Looks at fencings, each at a time. ``OTHER`` holds a lease, and lives until ``live_until_s`` for the store."""

    node: Node
    view: View = field(default_factory=View)
    now_s: float = 0.0
    wall_s: float = START_S
    live_until_s: float = 0.0
    recorded: list[tuple[str, str, bool]] = field(default_factory=list)
    tried: int = 0
    notices: list[tuple[str, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.node.store.fence_confirm = self._confirm
        self.fencings = lab_fencings(
            self.view, self.node.store, ME.node, lambda kind, said: self.notices.append((kind, said))
        )

    async def _confirm(self, name: str, boot_id: str, by: str, *, force: bool = False) -> None:
        assert by == f"fake on {ME.node}"
        self.tried += 1
        if self.now_s < self.live_until_s:
            raise EnforcerError(f"{name} is live: it renews its session, so it is not fenced")
        self.recorded.append((name, boot_id, force))

    def look(self, at_s: float, *told: FencingEvent) -> frozenset[str]:
        self.now_s, self.view.told = at_s, told
        return run(self.fencings.refresh())


@pytest.fixture
def lab(node: Node, monkeypatch: pytest.MonkeyPatch) -> Lab:
    made = Lab(node)
    monkeypatch.setattr(module.time, "monotonic", lambda: made.now_s)
    monkeypatch.setattr(module.time, "time", lambda: made.wall_s + made.now_s)
    node.store.hold(B)
    return made


FENCED = [(OTHER.node, OTHER.boot_id, False)]


def test_a_fencing_that_began_after_the_boot_was_known_is_a_fencing_fact(lab: Lab) -> None:
    lab.look(0)
    lab.look(50, UNDER_WAY)
    assert lab.look(60, done(55)) == {OTHER.node}
    assert lab.look(65, done(55)) == frozenset() and lab.recorded == FENCED
    assert lab.notices == [("fence-confirm", f"boot {OTHER.boot_id} of {OTHER.node} was fenced, fake says")]


@pytest.mark.parametrize(
    "looks",
    [
        [[done(-9)], [done(-9)]],  # it was there before: the boot may be the one after it
        [[UNDER_WAY], [done(45)], [done(45)]],  # it was under way when the boot was seen
        [[], [UNDER_WAY]],  # it is not over
        [[], [ABANDONED], [ABANDONED]],  # nobody knows what became of it
        [[ABANDONED], [ABANDONED], [done(75)]],  # it is over after all
        [[], [done(45, "node-3")]],  # it is another node's
        [[], [done(-9)], [done(-9)]],  # learned late: another part of the cluster did it
        [[], [replace(done(45), at_s=None)]],  # nobody can tell when it was
        [[]],
    ],
)
def test_any_other_fencing_is_none(lab: Lab, looks: Sequence[Sequence[FencingEvent]]) -> None:
    for number, told in enumerate(looks):
        lab.look(40.0 * number, *told)
    assert lab.tried == 0


def test_after_an_old_fencing_a_new_one_counts(lab: Lab) -> None:
    lab.look(0, done(-9))
    lab.look(40, done(-9), done(-20))
    assert lab.look(80, done(-9), done(-20), done(75)) == {OTHER.node}


def test_a_fencing_whose_end_nobody_will_report_hides_no_later_one(lab: Lab) -> None:
    lab.look(0, ABANDONED)
    lab.look(40, ABANDONED)
    assert lab.look(80, ABANDONED, done(75)) == {OTHER.node}


def test_an_old_fencing_does_not_count_as_new_when_its_time_changes(lab: Lab) -> None:
    """A manager that has lost its history gets it back from another node, with the time of that node's clock."""
    lab.look(0, done(-9))
    lab.look(40, done(+30))
    assert lab.tried == 0


def test_a_history_that_is_lost_and_comes_back_is_old(lab: Lab) -> None:
    lab.look(0, done(-9))
    lab.look(40)
    lab.look(45, done(+30))
    lab.look(100, done(+30))
    assert lab.tried == 0
    assert lab.look(110, done(+30), done(105)) == {OTHER.node}


def test_a_clock_that_is_set_changes_nothing(lab: Lab) -> None:
    """It is compared with what the clock of today would have said when the boot was seen."""
    lab.look(0)
    lab.wall_s -= 3600
    assert lab.look(60, done(55 - 3600)) == {OTHER.node}


def test_the_history_that_a_manager_learns_when_it_starts_is_old(lab: Lab) -> None:
    """The boot that it is about is stranded, so nothing else would say that it was not this one."""
    lab.look(0)
    lab.look(SETTLE_S - 10, done(15))
    lab.look(SETTLE_S + 10, done(15))
    assert lab.tried == 0


def silent(lab: Lab, at_s: float) -> None:
    lab.now_s, lab.view.told = at_s, StoreUnavailable("crm_mon does not answer")
    assert run(lab.fencings.refresh()) == frozenset()


def test_a_manager_that_was_silent_while_a_node_was_lost_hides_no_fencing(lab: Lab) -> None:
    """The others have much to do then. The boot was compared with the whole history before."""
    lab.look(0, done(-9))
    lab.look(40, done(-9))
    silent(lab, 45)
    assert lab.look(50, done(-9), done(47)) == {OTHER.node}


def test_of_a_manager_that_has_restarted_only_more_fencings_than_before_count(lab: Lab) -> None:
    """It gets its history back, perhaps bit by bit, with the times of other clocks."""
    lab.look(0, done(-9), done(-20))
    lab.look(40, done(-9), done(-20))
    silent(lab, 45)
    lab.look(50, done(100))
    lab.look(55, done(100), done(99))
    lab.look(90, done(100), done(99))
    assert lab.tried == 0


def test_a_boot_that_is_first_seen_after_the_silence_is_compared_with_what_comes_late(lab: Lab) -> None:
    lab.node.store.records.clear()
    lab.node.store.hold(A, replace(OTHER, node="node-3"))
    lab.look(0)
    lab.look(40)
    silent(lab, 45)
    lab.node.store.hold(B)
    lab.look(50)
    lab.look(55, done(60))
    lab.look(90, done(60))
    assert lab.tried == 0


def test_a_store_that_fails_does_not_turn_a_node_that_runs_on_into_one_that_is_off(lab: Lab) -> None:
    """The configuration may have another fence device when the store answers again."""
    third = replace(OTHER, node="node-3")
    lab.node.store.hold(A, third)
    lab.look(0)
    lab.look(40)
    confirm, lab.node.store.fence_confirm = lab.node.store.fence_confirm, unavailable
    assert not lab.look(60, done(55), done(55, third.node, doubt=SCSI))
    lab.node.store.fence_confirm = confirm
    assert lab.look(65, done(55), done(55, third.node)) == {OTHER.node}
    assert lab.recorded == FENCED


async def unavailable(name: str, boot_id: str, by: str, *, force: bool = False) -> None:
    raise StoreUnavailable("etcd has no quorum")


def test_after_a_fencing_that_leaves_the_node_on_its_leases_stay_and_the_log_says_why(lab: Lab) -> None:
    """Whatever is configured later: what did it then is what counts."""
    lab.look(0)
    lab.look(60, done(55, doubt=SCSI))
    lab.look(65, done(55))
    assert lab.tried == 0
    assert lab.notices == [("fence-unproven", f"fake has fenced {OTHER.node}, but {SCSI}: its leases stay")]
    assert lab.look(100, done(55), done(95)) == {OTHER.node}, "a later one took its power"


def test_of_two_fencings_the_one_that_took_the_power_counts(lab: Lab) -> None:
    lab.look(0)
    assert lab.look(60, done(50), done(55, doubt=SCSI)) == {OTHER.node}


@pytest.mark.parametrize("remedy", ["", "enforcer fence confirm node-2"])
def test_a_refusal_says_that_the_holder_was_fenced_and_may_run_on(lab: Lab, remedy: str) -> None:
    held = HeldLease(lab.node.store.hold(B), Liveness.LIVE)
    denied = Denied(LeaseStatus.ELSEWHERE, "in use on node-2", (held,), remedy)
    lab.look(0)
    assert lab.fencings.explain(denied) == denied
    lab.look(60, done(55, doubt=SCSI))
    told = lab.fencings.explain(denied)
    assert told.reason == f"in use on node-2; fake has fenced {OTHER.node}, but {SCSI}"
    command = f"enforcer fence confirm {OTHER.node} --boot-id {OTHER.boot_id}"
    assert told.remedy == (remedy or f"when it is off for certain: {command}")


def test_an_old_fencing_that_is_reported_late_takes_nothing_from_a_live_node(lab: Lab) -> None:
    """The history of fencings comes to a node that joins a while after the rest."""
    lab.node.store.gone_after_s, lab.live_until_s = 60, 1000
    lab.look(0)
    for at_s in 40, 80, 230, 2000, 2100:
        assert not lab.look(at_s, done(+30))
    assert lab.tried == 3, "it lived for longer than a session lasts: the fencing was not of this boot"


def test_a_fencing_is_waited_with_until_its_store_calls_the_node_gone(lab: Lab) -> None:
    """sanlock says so after 140 s by default: who gave up before would never record what was true."""
    lab.node.store.gone_after_s, lab.live_until_s = 140, 150
    lab.look(0)
    assert [bool(lab.look(at_s, done(+30))) for at_s in (40, 90, 149, 151)] == [False, False, False, True]


def test_a_node_without_a_lease_needs_no_fencing_fact(lab: Lab) -> None:
    lab.node.store.records.clear()
    lab.node.store.hold(A, replace(ME, session="earlier"))
    lab.look(0)
    lab.look(60, done(55, ME.node))
    assert lab.tried == 0


def test_only_blockers_are_checked(lab: Lab) -> None:
    held = HeldLease(lab.node.store.hold(B), Liveness.LIVE)

    async def scenario() -> None:
        assert not await lab.fencings.check_fenced((held,))  # seen for the first time
        lab.now_s, lab.view.told = 60, (done(55),)
        assert await lab.fencings.check_fenced((held,)) and not await lab.fencings.check_fenced(())
        assert not await lab_fencings(NoCluster(), lab.node.store, ME.node).check_fenced((held,))

    asyncio.run(scenario())


def test_the_answer_for_an_opinion_proves_a_fencing_without_another_question(lab: Lab) -> None:
    held = HeldLease(lab.node.store.hold(B), Liveness.LIVE)
    lab.look(0)
    lab.now_s, lab.view.recent, lab.view.told = 60, (done(55),), StoreUnavailable("it must not be asked")
    assert run(lab.fencings.check_fenced((held,))) and lab.recorded == FENCED


def test_the_manager_is_asked_if_that_answer_frees_nothing(lab: Lab) -> None:
    held = HeldLease(lab.node.store.hold(B), Liveness.LIVE)
    lab.look(0)
    lab.now_s, lab.view.recent = 60, (done(55, "node-3"),)
    lab.view.told = (*lab.view.recent, done(59))
    assert run(lab.fencings.check_fenced((held,))) and lab.recorded == FENCED


def test_a_new_boot_is_never_compared_with_an_answer_from_before_it_was_seen(lab: Lab) -> None:
    """That answer lacks the fencing of the boot before, whose time comes from a clock that is ahead."""
    lab.look(0)
    lab.look(50)
    held = HeldLease(lab.node.store.hold(A, replace(OTHER, node="node-3")), Liveness.LIVE)
    lab.now_s, lab.view.recent = 60, (done(55, "node-4"),)
    lab.view.told = (*lab.view.recent, done(90, "node-3"))
    assert not run(lab.fencings.check_fenced((held,))) and lab.tried == 0


def test_a_use_gets_the_fencing_that_a_running_check_records(lab: Lab) -> None:
    held, asked = HeldLease(lab.node.store.hold(B), Liveness.LIVE), list[float]()
    lab.look(0)
    lab.now_s = 60

    async def slowly() -> tuple[FencingEvent, ...]:
        asked.append(lab.now_s)
        await asyncio.sleep(0)
        return (done(55),)

    async def scenario() -> bool:
        return (await asyncio.gather(lab.fencings.refresh(), lab.fencings.check_fenced((held,))))[1]

    lab.view.fencings = slowly
    assert run(scenario()) and len(asked) == 1


def test_the_note_has_the_fenced_boot_in_a_key(lab: Lab) -> None:
    notes: list[tuple[object, ...]] = []
    lab.fencings = lab_fencings(lab.view, lab.node.store, ME.node, with_facts=lambda *note: notes.append(note))
    lab.look(0)
    lab.look(50, UNDER_WAY)
    lab.look(60, done(55))
    assert [(kind, facts) for kind, _, facts in notes] == [("fence-confirm", {"boot_ids": [OTHER.boot_id]})]


def test_a_fencing_also_ends_a_use_without_a_lease(lab: Lab) -> None:
    user = replace(OTHER, node="node-3")
    lab.fencings = lab_fencings(lab.view, lab.node.store, ME.node, users=lambda: [user])
    lab.look(0)
    lab.look(50)
    assert lab.look(60, done(55, user.node)) == {user.node} and lab.recorded == [(user.node, user.boot_id, False)]
