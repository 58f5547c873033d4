# SPDX-License-Identifier: GPL-2.0-or-later
"""The stops after an umount, and the wait for the leases, with a clock that only the pauses move."""

from __future__ import annotations

from dataclasses import replace

import pytest

from enforcer.model.disks.resource import ResourceId
from enforcer.umount import release_executor
from enforcer.umount.executor import UmountStepFailed
from enforcer.umount.node_stacks import DaemonSnapshot
from enforcer.umount.plan import ReleasePlan, UmountStep
from enforcer.util.errors import EnforcerError

DISK, POOL, OTHER = ResourceId("wwn-1"), ResourceId("name:pool:md-1"), ResourceId("wwn-2")
STEPS = UmountStep(("lvchange",), 60.0), UmountStep(("mdadm",), 60.0)
PLAN = ReleasePlan(STEPS, stopped=frozenset({"vg/v", "/dev/md0"}), resources=frozenset({DISK}))


class Node:
    """``until``: the second at which each lease goes. ``refusals``: how often each command fails."""

    def __init__(self):
        self.now_s, self.ran, self.refusals, self.plan, self.reasons = 0.0, [], {}, lambda: PLAN, ()
        self.until, self.silent_s, self.ended_s = {DISK: 5, POOL: 8, OTHER: 1000}, 0, 1000

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    def _ask(self):
        if self.now_s < self.silent_s:
            raise EnforcerError("the lease store does not answer")
        held = {each: frozenset({POOL} if each == DISK else ()) for each, s in self.until.items() if self.now_s < s}
        return DaemonSnapshot((), held, reasons=self.reasons)

    def _run(self, command, _within_s):
        self.ran += [command[0]] * (command[0] != "udevadm")
        if 0 < self.ran.count(command[0]) <= self.refusals.get(command[0], 0):
            raise UmountStepFailed(f"{command[0]} fails: busy")

    def release(self):
        made = release_executor.ReleaseExecutor(
            self.plan, self._ask, self._run, lambda _: None, lambda: self.now_s >= self.ended_s
        )
        return made.carry_out(PLAN, 60.0)


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(release_executor, "time", made := Node())
    return made


def test_it_waits_for_the_leases_of_the_disks_and_of_their_pool_and_for_no_other(node):
    assert node.release() == release_executor.ReleaseResult(["lvchange", "mdadm"]) and 8 <= node.now_s < 9


def test_a_stop_is_tried_again_and_one_that_keeps_failing_spares_the_layers_below(node):
    node.refusals = {"lvchange": 2}
    assert not node.release().keeps and node.ran == ["lvchange"] * 3 + ["mdadm"]
    node.now_s, node.ran, node.refusals = 0.0, [], {"lvchange": 3}
    result = node.release()
    assert (result.keeps, result.leases) == (["lvchange fails: busy"], [str(POOL), str(DISK)])
    assert "mdadm" not in node.ran


def test_a_use_that_is_just_ending_is_waited_for_and_a_lasting_one_is_named_soon(node):
    busy = replace(PLAN, steps=(), keeps=("vg/b is open",))
    node.plan = lambda: busy if node.now_s < 1 else PLAN
    assert not node.release().keeps
    node.now_s, node.ran, node.plan = 0.0, [], lambda: busy
    assert node.release().keeps == ["vg/b is open"] and node.ran == [] and node.now_s < 5


def test_nothing_stops_that_was_not_confirmed(node):
    node.plan = lambda: replace(PLAN, stopped=PLAN.stopped | {"vg/new"})
    assert "the confirmed plan lacks vg/new" in node.release().keeps[0] and node.ran == []


def test_a_reason_does_not_count_if_the_lease_has_gone_as_after_a_move_by_pacemaker(node):
    node.until, node.plan = {}, lambda: replace(PLAN, steps=(), keeps=("Pacemaker manages it",))
    assert node.release() == release_executor.ReleaseResult()


def test_a_lease_that_stays_is_named_with_the_reason_of_the_daemon(node):
    node.until, node.reasons = {DISK: 1000}, ((DISK.lun, "dirty pages"), (OTHER.lun, "something else"))
    assert node.release().keeps == ["dirty pages"] and 60 <= node.now_s < 61
    node.reasons = ()
    assert node.release().keeps == ["it is not released within 60 s"]


@pytest.mark.parametrize(("silent_s", "keeps"), [(20, []), (1000, ["its leases cannot be checked"])])
def test_a_silent_store_is_waited_for_and_never_counts_as_a_release(node, silent_s, keeps):
    node.silent_s = silent_s
    assert [each.partition(":")[0] for each in node.release().keeps] == keeps


@pytest.mark.parametrize(("ended_s", "ran"), [(0, []), (1, ["lvchange", "mdadm"])])
def test_ctrl_c_ends_the_steps_and_the_wait(node, ended_s, ran):
    node.ended_s = ended_s
    assert node.release().keeps == ["it was interrupted"] and node.ran == ran and node.now_s < 2
