# SPDX-License-Identifier: GPL-2.0-or-later
"""The cluster manager beside the lease store: both must agree, and its word for its own agent goes no further than that
agent."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from lab_court import TABLE, Court, entry, mount, refuses
from lab_node import DISK, SAN, SECOND, A, B, Node, run
from lab_view import NO_OBJECTION, View
from lab_waiting import LONG_S

from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.daemon.requests.request import GO_ON, AskEntry, Request
from enforcer.daemon.requests.stages import lease_stage
from enforcer.daemon.requests.stages import manager_stage as module
from enforcer.daemon.requests.stages.manager_stage import ManagerStage, locate
from enforcer.kernel.abi import AskFlag, GuardFlag, Op
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import Denied, Granted, HeldLease
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from tools.rig.machine import lv_uuid

VOUCHES = Opinion(OpinionKind.VOUCHES, "fs is starting here by the cluster")
OBJECTS = Opinion(OpinionKind.OBJECTS, "fs is active on ha2", "crm_mon -1", "ha2")


@dataclass
class Both:
    court: Court
    view: View = field(default_factory=View)

    def judge(self, told: AskEntry | None = None) -> Verdict:
        self.court.view = self.view
        return self.court.judge(told or mount())[1]


@pytest.fixture
def both(court: Court) -> Both:
    return Both(court)


def test_an_objection_refuses_and_costs_no_lease(both: Both) -> None:
    both.view.opinions = [OBJECTS]
    verdict = both.judge()
    assert refuses(verdict)
    assert (verdict.source, verdict.veto, verdict.reason) == (Source.VIEW, "fake", "fs is active on ha2")
    assert verdict.remedy == "crm_mon -1" and both.court.node.store.calls == []


@pytest.mark.parametrize("opinion", [NO_OBJECTION, VOUCHES])
def test_what_the_store_refuses_no_view_permits(both: Both, opinion: Opinion) -> None:
    both.view.opinions = [opinion]
    both.court.node.store.hold(B)
    verdict = both.judge()
    assert refuses(verdict) and verdict.source is Source.STORE


def test_both_agree_and_it_is_permitted(both: Both) -> None:
    both.view.opinions = [VOUCHES]
    verdict = both.judge()
    assert (verdict.effect, verdict.source) == (Effect.PERMIT, Source.STORE)
    assert "starting here by the cluster" in verdict.reason
    assert (both.view.asked[0].dev, both.view.asked[0].resources) == (SECOND, (B,))


def test_a_view_that_changes_its_opinion_while_the_store_is_slow_is_heeded(
    both: Both, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease_stage, "STALE_S", 0.0)
    both.view.opinions = [NO_OBJECTION, OBJECTS]
    assert refuses(both.judge()) and not both.court.node.leases._held[B].permits


def test_the_end_of_swap_is_not_refused(both: Both) -> None:
    off = entry(Op.FILE_OPEN, syscall_nr=168)
    both.view.opinions = [OBJECTS]
    assert both.judge(off).source is Source.VIEW  # it is not leased here, so it cannot be its end
    both.view.opinions = [NO_OBJECTION]
    assert both.judge().effect is Effect.PERMIT
    both.view.opinions = [OBJECTS]
    assert both.judge(off).effect is Effect.PERMIT


def test_a_lun_that_other_nodes_see_is_leased_of_a_store_for_one_node_only_if_the_manager_vouches(both: Both) -> None:
    node = both.court.node
    node.multi_attached = {"wwn-b"}.__contains__
    node.build()
    both.view.opinions = [NO_OBJECTION]
    verdict = both.judge()
    assert refuses(verdict) and node.store.calls == []
    assert (verdict.reason, "etcd" in verdict.remedy) == ("no lease store for a multi-attached device", True)
    both.view.opinions = [replace(NO_OBJECTION, remedy="start it by the cluster")]
    assert both.judge().remedy == f"{verdict.remedy}; start it by the cluster"
    both.view.opinions = [VOUCHES]
    assert both.judge().effect is Effect.PERMIT


def test_the_managers_opinion_for_one_request_stands_for_no_other(node: Node) -> None:
    """Neither for one that comes meanwhile, nor for the next one on the same LUN."""
    node.multi_attached = {"wwn-a", "wwn-b"}.__contains__
    node.build()
    starting, other = node.devices.known[SECOND].device, node.devices.known[DISK].device
    inside, go = asyncio.Event(), asyncio.Event()

    async def slow(call: str) -> None:
        if call == "acquire":
            inside.set()
            await go.wait()

    async def scenario() -> None:
        node.store.during = slow
        agent = asyncio.create_task(node.leases.acquire(starting, 1, {}, budget_s=LONG_S, vouched=True))
        await inside.wait()
        assert isinstance(await node.leases.acquire(other, 2, {}, budget_s=LONG_S), Denied)
        go.set()
        assert isinstance(await agent, Granted)
        node.leases.acquirer.end_permit(1)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}
        assert isinstance(await node.leases.acquire(starting, 3, {}, budget_s=LONG_S), Denied)

    run(scenario())


def test_what_runs_here_already_is_leased_and_a_double_use_is_reported(node: Node) -> None:
    view = View([Opinion(OpinionKind.OBJECTS, "fs is active on node-9", holder="node-9")])
    device = node.devices.known[SECOND].device

    async def scenario() -> None:
        denied = await ManagerStage(view, node.leases, lvm_programs=()).acquire_for_existing_use(device)
        assert denied is not None and denied.reason == "fs is active on node-9"
        assert B in node.store.ours() and view.asked[0].running
        view.opinions = [Opinion(OpinionKind.OBJECTS, "the cluster's state is unknown: corosync is not running")]
        assert await ManagerStage(view, node.leases, lvm_programs=()).acquire_for_existing_use(device) is None

    run(scenario())


def test_a_holder_that_was_fenced_meanwhile_is_no_longer_waited_for(
    both: Both, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster starts its resource the moment the fencing is done: its agent cannot wait for the next round."""
    store = both.court.node.store
    store.hold(B)
    held = run(store.leases())

    async def freed(self: ManagerFencings, blocking: tuple[HeldLease, ...]) -> bool:
        assert blocking == held
        store.records.clear()
        return True

    monkeypatch.setattr(ManagerFencings, "check_fenced", freed)
    assert both.judge().effect is Effect.PERMIT


def test_a_path_means_what_it_is_now(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    device = Device(DISK, "sda", (A,), ())
    for name in "disk", "file":
        (tmp_path / name).touch()
    node = (tmp_path / "disk").stat().st_ino
    monkeypatch.setattr(module, "number_of", lambda status: DISK if status.st_ino == node else None)

    def resolve(dev: DevNum) -> Device:
        assert dev == DISK
        return device

    found = locate(str(tmp_path / "disk"), resolve)
    assert found is not None and (found.dev, found.resources) == (DISK, (A,))
    assert locate(str(tmp_path / "file"), resolve) is None and locate(str(tmp_path / "none"), resolve) is None


def test_without_a_device_there_is_nothing_to_ask(node: Node) -> None:
    view = View([OBJECTS])
    assert (
        run(ManagerStage(view, node.leases, lvm_programs=()).ask(Request.from_entry(mount(None)))) is GO_ON
        and view.asked == []
    )


def test_the_view_learns_which_task_asks(both: Both) -> None:
    told = mount()
    both.judge(told)
    assert [use.tid for use in both.view.asked] == [told.tid]


def test_the_view_learns_the_group_of_a_table_whose_disk_does_not_show_it(both, monkeypatch) -> None:
    both.court.table = DmTable("shared-db", lv_uuid("a"), DevNum(253, 0), (DmTarget(0, 8, "linear", b"8:16 0"),))
    monkeypatch.setattr(dmtable, "with_map_identity", lambda *_: both.court.table)
    both.view.opinions = [VOUCHES]
    assert both.judge(TABLE).token
    assert (both.view.asked[-1].dev, "vg:shared" in both.view.asked[-1].aliases) == (SECOND, True)


def test_a_start_waits_for_the_holder_although_its_rule_has_no_wait(both) -> None:
    both.court.node.store.hold(B)
    both.view.opinions = [replace(VOUCHES, is_for_agent=True)] * 3 + [OBJECTS]
    both.court.rules(SAN, deadline_s=4)
    assert both.judge().source is Source.VIEW


@pytest.mark.parametrize("opinion", [NO_OBJECTION, OBJECTS])
def test_an_open_under_a_lease_that_no_other_node_sees_is_judged_by_the_view_alone(both, node, opinion) -> None:
    node.devices.table.ask_on_write = True
    assert both.judge().token
    assert node.tables.guard.get(SECOND.to_kernel()).flags & GuardFlag.ASKS
    both.view.opinions = [opinion]
    verdict = both.judge(entry(flags=AskFlag.LEASED))
    assert both.view.asked[-1].leased and refuses(verdict) is verdict.final is opinion.objects


@pytest.mark.parametrize("error", [TimeoutError(), RuntimeError("a mistake")])
def test_without_a_verdict_an_open_under_a_lease_is_left_to_the_kernel(court, error) -> None:
    assert court.without_verdict(entry(flags=AskFlag.LEASED), error).left_to_kernel
    assert refuses(court.without_verdict(entry(), error))


@pytest.mark.parametrize("is_for_agent", [False, True])
def test_only_an_agent_waits_for_the_end_of_an_election(both, is_for_agent) -> None:
    both.view.opinions = [
        Opinion(OpinionKind.OBJECTS, "no controller is elected", may_pass=True, is_for_agent=is_for_agent),
        VOUCHES,
    ]
    assert refuses(both.judge()) is not is_for_agent
