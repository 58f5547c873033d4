# SPDX-License-Identifier: GPL-2.0-or-later
"""The LVM command of Pacemaker's start takes the whole disks, so the start needs one grant and no release."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_court import entry, refuses
from lab_node import MOMENTS, OTHER, SAN, SECOND, B, run, turn
from lab_view import View
from lab_volumes import Shared, X, resource

from enforcer.cluster.pacemaker.pacemaker_caller import UNKNOWN_CALLER, PacemakerCaller
from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.daemon.leases.release import release_notices
from enforcer.daemon.lvm import groups, upkeep, volume_changes
from enforcer.daemon.requests import callers, default_wait
from enforcer.daemon.requests.stages import manager_stage
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import METADATA, WISHES, child_resource
from enforcer.storage.guests import qemu

AGENT = 4711
STARTING = Opinion(OpinionKind.VOUCHES, "vg is starting here by the cluster", resource="vg", is_for_agent=True)


class Start(Shared):
    """The agent of the group runs until ``end``."""

    def __init__(self, court, monkeypatch):
        court.view = View([STARTING])
        super().__init__(court, monkeypatch)
        self.written["x"] = 100, 8
        self.store, self.caller, self.alive = self.node.store, PacemakerCaller("vg", "start", pid=AGENT), {AGENT}
        monkeypatch.setattr(groups.GroupReader, "read_group", lambda _, asked, *__, **___: self._seen(asked))
        monkeypatch.setattr(manager_stage, "identify_caller", lambda _tid: self.caller)
        monkeypatch.setattr(callers, "runs_program", lambda _tid, program: program.endswith("/lvm"))
        monkeypatch.setattr(qemu, "command_line", lambda _pid: ["vgchange", "-y", "--systemid", "node-1", "vg"])
        monkeypatch.setattr(upkeep, "process_name", lambda pid: "LVM-activate" if pid in self.alive else None)
        monkeypatch.setattr(upkeep, "POLL_S", 0)

    async def change(self):
        """A command opens the disk, and ends."""
        verdict = await self.open(SECOND)
        self.node.leases.acquirer.end_permit(entry().number)
        await self.settle()
        return verdict

    async def end(self):
        self.alive.clear()
        await self.settle()

    async def settle(self):
        await turn()
        await self.node.leases.releaser.release_unused()

    def covers_the_volume(self):
        return self.node.leases.is_covered(self.node.there[X])


@pytest.fixture
def start(court, monkeypatch):
    return Start(court, monkeypatch)


def test_the_table_of_a_start_needs_no_second_grant(start):
    async def scenario():
        first = await start.change()
        assert start.store.ours() == {B: first.token}
        assert (await start.load(X, 100, 8)).token == first.token
        assert (start.store.calls.count("acquire"), start.store.calls.count("release")) == (1, 0)

    run(scenario())


def test_a_start_that_loads_no_table_keeps_the_disk_no_longer_than_its_agent_runs(start):
    async def scenario():
        await start.change()
        assert B in start.store.ours()
        await start.end()
        assert not start.store.ours()

    run(scenario())


def test_an_agent_that_hangs_keeps_the_disk_only_for_a_while(start, monkeypatch):
    monkeypatch.setattr(upkeep, "PROGRAM_NS", 0)
    assert run(start.change()).token and not start.store.ours()


def test_the_next_daemon_knows_that_the_lease_covers_the_volumes(start):
    async def scenario():
        await start.change()
        await start.load(X, 100, 8)
        start.activate(X, 100, 8)
        start.node.count(X, uses=1)
        assert start.covers_the_volume()
        start.node.build()
        await start.node.leases.adopt_with_facts()
        assert start.covers_the_volume()

    run(scenario())


def test_a_map_from_before_the_start_is_still_compared_with_the_group_also_by_the_next_daemon(start):
    async def scenario():
        start.activate(X, 100, 8)
        start.written["x"] = 200, 8
        assert (await start.open(SECOND)).token
        assert not start.covers_the_volume()
        start.node.count(SECOND, uses=1)
        start.node.build()
        await start.node.leases.adopt_with_facts()
        await start.settle()
        assert not start.covers_the_volume()
        start.caller, start.court.view.opinions = UNKNOWN_CALLER, [Opinion(OpinionKind.NO_OBJECTION, "")]
        assert refuses(await start.open(X, number=6))

    run(scenario())


def test_no_note_says_that_the_disk_is_released_while_the_agent_keeps_it(start, monkeypatch):
    monkeypatch.setattr(release_notices, "_CHECK_S", 0)

    async def notes():
        await asyncio.sleep(0.05)
        return [each for each in start.store.ours() if each.lun == WISHES]

    async def scenario():
        await start.change()
        holder = release_notices.ReleaseNotices(start.node.devices, start.node.leases, start.volumes.wishes)
        holder._on_use_ended(start.node.devices.known[SECOND].device)
        task = asyncio.create_task(holder.run())
        assert not await notes()
        start.alive.clear()
        assert await notes()
        task.cancel()

    run(scenario())


@pytest.mark.parametrize(
    ("caller", "opinion"),
    [
        (PacemakerCaller("vg", "stop", pid=AGENT), STARTING),
        (PacemakerCaller(by_hand=True), STARTING),
        (PacemakerCaller("vg", "start", pid=AGENT), replace(STARTING, by_volume=True)),
        (PacemakerCaller("other", "start", pid=AGENT), replace(STARTING, kind=OpinionKind.NO_OBJECTION)),
    ],
    ids=["a stop", "by hand", "under lvmlockd", "another resource"],
)
def test_any_other_command_takes_only_the_metadata_and_releases_it(start, caller, opinion):
    start.caller, start.court.view.opinions = caller, [opinion]

    async def scenario():
        assert (await start.open(SECOND)).token
        assert child_resource(B, METADATA) in start.store.ours() and B not in start.store.ours()
        await start.settle()
        assert not start.store.ours()

    run(scenario())


@pytest.mark.parametrize("held", [B, child_resource(B, METADATA)], ids=["the disk", "the metadata"])
def test_a_start_under_a_rule_without_a_wait_still_waits_for_the_release_after_the_stop(start, monkeypatch, held):
    for name, value in MOMENTS.items():
        monkeypatch.setattr(default_wait, name, value)
    monkeypatch.setattr(volume_changes, "LEAVING_NS", 60 * 10**9)
    start.court.rules(replace(SAN, never_waits=True))
    start.store.hold(held)

    async def scenario():
        change = asyncio.create_task(start.change())
        while "acquire" not in start.store.calls and not change.done():  # noqa: ASYNC110, the store has no event
            await asyncio.sleep(0.01)
        del start.store.records[held, OTHER.node]
        assert (await change).token

    run(scenario())


@pytest.mark.parametrize("disk", [B, ResourceId("wwn-other")], ids=["this name", "another name"])
def test_a_start_is_refused_while_another_node_has_a_volume(start, disk):
    start.court.view.opinions = [replace(STARTING, is_for_agent=False)]  # so it does not wait
    start.store.hold(child_resource(disk, resource("x").path[-1]), extents=((100, 8),))
    verdict = run(start.change())
    assert refuses(verdict) and OTHER.node in verdict.reason and not start.store.ours()
