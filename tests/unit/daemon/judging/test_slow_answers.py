# SPDX-License-Identifier: GPL-2.0-or-later
"""A slow answer within the caller's deadline ends in a permit, wherever the request waits for it.

The first two tests find the places by themselves: they hold each job of a thread and each command, one in each round.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab_court import Court, entry, mount, refuses
from lab_node import DISK, ME, OTHER, PART, SAN, SECOND, A, B
from lab_pool_labels import SPARE, ZFS_LIST_AT
from lab_reserving import P1, TRANSPORTS, World, story
from lab_waiting import HANG_S, LONG_S, at_rest, in_vain, pass_s, pass_until, until

from enforcer.cluster.view import Opinion, OpinionKind, UseQuery
from enforcer.daemon.checks import marks
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.named_leases.leases import NamedLeaseRequest, NamedLeases
from enforcer.daemon.named_leases.owner_process import reopen_owner
from enforcer.daemon.reservations.lun_ports import ANSWER_S
from enforcer.kernel.tables import start_ticks
from enforcer.model import request_clock
from enforcer.model.intent import Effect
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.storage import disk_access
from enforcer.storage.pools.zfs import ZfsCommand, ZfsConfig
from tests.unit.daemon.pools.test_pools import BOOKS, TANK, THIRD, Site
from tools.rig.array import Array
from tools.rig.disks import Does

SLOW_S = 16  # longer than any limit of its own, and shorter than the default deadline


class Holds:
    """Holds the wait with this number. Whoever is about to wait calls :meth:`passes`, in a thread."""

    def __init__(self, number: int) -> None:
        self._before = itertools.count(number, -1)
        self._goes_on = threading.Event()
        self.held = False

    def passes(self, *_: object) -> None:
        if next(self._before) == 0:
            self.held = True
            self._goes_on.wait(HANG_S)

    async def during(self, work: Awaitable[Any], seconds: int = SLOW_S) -> Any:
        pass_s(0)
        task = asyncio.ensure_future(work)
        await until(lambda: task.done() or self.held)
        for _ in range(seconds):
            await at_rest()
            pass_s(1)
        await at_rest()
        self._goes_on.set()
        return await task


@pytest.fixture
def site(court: Court, monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(court, monkeypatch)
    for name, value in {"partition": 1, "start": 2048, "size": 4096}.items():
        (court.node.sysfs / f"sys/dev/block/{PART}" / name).write_text(f"{value}\n")
    court.node.disks.partition(DISK, 2048, 4096)
    site.label(BOOKS, SECOND)
    site.label(TANK, THIRD)
    return site


USES: dict[str, Callable[[Site], Coroutine[Any, Any, Any]]] = {
    "mount of a partition": lambda site: _verdict(site.court, mount(PART)),
    "cluster filesystem": lambda site: _verdict(site.court, mount(THIRD, fstype=b"gfs2")),
    "member of an array": lambda site: site.asks(SECOND),
    "import of a pool": lambda site: site.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, (b"/dev/c",))),
}


async def _verdict(court: Court, asked: Any) -> Any:
    return (await court.judging(asked))[1]


async def _on_the_clock(work: Coroutine[Any, Any, Any], seconds: float = LONG_S) -> Any:
    with request_clock.running(seconds):
        return await work


@pytest.mark.parametrize("use", USES)
@story
async def test_a_use_is_permitted_whichever_answer_is_slow(site: Site, monkeypatch: pytest.MonkeyPatch, use: str):
    node = site.node
    loop = asyncio.get_running_loop()
    pass_s(0)  # first, so that a thread which is held before its job is seen to hang
    in_thread, does = loop.run_in_executor, node.disks.does
    site.court.rules(*node.policy.rules, deadline_s=30.0)
    for number in itertools.count():
        holds = Holds(number)
        with monkeypatch.context() as patch:
            patch.setattr(
                loop, "run_in_executor", lambda pool, job, h=holds: in_thread(pool, lambda: h.passes() or job())
            )
            patch.setattr(node.disks, "does", lambda *what, h=holds: h.passes() or does(*what))
            verdict = await holds.during(USES[use](site))
        assert verdict.effect is Effect.PERMIT and node.store.ours(), (number, verdict.reason)
        if not holds.held:
            break
        node.leases.acquirer.end_permit(5)
        node.leases.partitions.forget(DISK)
        assert not await site.settles()
    assert number > 5


@pytest.mark.parametrize("by", TRANSPORTS)
@story
async def test_a_lun_is_reserved_whichever_command_is_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by: str):
    for number in itertools.count():
        holds = Holds(number)
        world = World(tmp_path / str(number))
        node = world.node("node-1", by)
        monkeypatch.setattr(Array, "serving", _after(holds))
        assert await holds.during(_on_the_clock(node.mount())) == "", number
        assert world.holders() == {"node-1": "reservation"} and all(node.writes())
        if not holds.held:
            break
    assert number > 5


def _after(holds: Holds, serving: Any = Array.serving) -> Any:
    return lambda *what: holds.passes() or serving(*what)


@story
async def test_a_slow_path_still_counts_if_the_next_one_is_dead(world: World):
    node = world.node("node-1", "map")
    holds = Holds(0)
    node.links[0].reach = holds.passes
    node.links[1].down = True
    assert await holds.during(_on_the_clock(node.reservations.member("wwn-a").ports.report())) is not None


@story
async def test_the_only_registered_path_is_waited_for_after_another_has_overtaken_it(world: World):
    node = world.node("node-1", "map")
    registered, other = node.links
    holds = Holds(0)

    def slow_once_it_has_its_key() -> None:
        if world.array.keys:
            other.down = False
            holds.passes()

    other.down = True
    registered.reach = slow_once_it_has_its_key
    pass_s(0)
    mounting = asyncio.ensure_future(_on_the_clock(node.mount()))
    await until(lambda: holds.held)
    pass_s(ANSWER_S)
    await until(lambda: node.reservations.member("wwn-a").ports.paths()[0] == node.paths[1])
    assert await holds.during(mounting, 1) == "" and world.holders() == {"node-1": "reservation"}


@pytest.mark.parametrize("hung", [False, True], ids=["it is withheld", "it hangs"])
@story
async def test_after_a_restart_a_slow_path_is_asked_for_its_key_until_it_answers(world: World, hung: bool):
    node = world.node("node-1", "map")
    slow, other = node.links
    other.down = not hung
    assert await node.mount(P1) == ""
    other.down = False
    node.start()
    member = node.reservations.member("wwn-a")
    await member.change_roster(lambda roster: (roster, None))
    await member.ports.abilities()
    holds = Holds(0)
    slow.reach = holds.passes
    answers = other.hang()
    try:
        assert await holds.during(_on_the_clock(node.reservations.paths.withhold(member))) == ""
    finally:
        answers()
    assert node.table == [node.paths[0].dev]


@pytest.mark.parametrize("use", ["member of an array", "import of a pool"])
@story
async def test_a_waiter_whose_last_try_is_slow_learns_its_blocker(site: Site, use: str):
    store = site.store
    site.court.rules(replace(SAN, wait_s=30.0), deadline_s=30.0)
    site.elsewhere(BOOKS)
    site.elsewhere(TANK)
    acquire = store.acquire
    tries = itertools.count()
    hangs = asyncio.Event()

    async def slow_after_the_first(*what: Any, **more: Any) -> Any:
        if next(tries):
            hangs.set()
            await asyncio.Event().wait()
        return await acquire(*what, **more)

    store.acquire = slow_after_the_first
    verdict = await in_vain(USES[use](site), hangs.is_set)
    assert verdict.effect is Effect.REFUSE and "no answer" in verdict.reason and OTHER.node in verdict.reason


@pytest.mark.parametrize("hung", [0, 1])
@story
async def test_a_hung_path_is_not_waited_for_once_another_knows_no_reservations(world: World, hung: int):
    def knows_none() -> None:
        raise OSError(errno.ENOTSUP, "it knows no reservations")

    node = world.node("node-1", "map")
    answers = node.links[hung].hang()
    node.links[1 - hung].reach = knows_none
    look = asyncio.ensure_future(_on_the_clock(node.reservations.member("wwn-a").ports.report(), 1e9))
    try:
        await pass_until(look.done, 1)
        assert look.exception().errno == errno.ENOTSUP
    finally:
        answers()


@story
async def test_a_path_that_background_work_has_given_up_is_waited_for(world: World):
    node = world.node("node-1")
    holds = Holds(0)
    node.links[0].reach = holds.passes
    look = asyncio.ensure_future(node.reservations.member("wwn-a").ports.report())
    await until(lambda: holds.held)
    pass_s(ANSWER_S)
    with pytest.raises(TimeoutError):
        await look
    assert await holds.during(_on_the_clock(node.mount())) == "" and world.holders() == {"node-1": "reservation"}


@story
async def test_other_tasks_and_later_waits_keep_their_own_limits():
    async def limit_s() -> float:
        return request_clock.wait_s(2.0)

    with request_clock.running(LONG_S):
        assert await asyncio.create_task(limit_s()) == 2.0
        with request_clock.own_timeouts():
            assert await limit_s() == 2.0
        assert await limit_s() > 2.0 and await request_clock.start(limit_s()) > 2.0
    assert await limit_s() == 2.0


@story
async def test_the_table_and_the_marks_are_read_side_by_side(court: Court, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(disk_access, "_SLOW_S", 0.001)
    together = threading.Barrier(3, timeout=LONG_S)
    for read in ((Does.TABLE, DISK), (Does.MARKS, DISK), (Does.MARKS, PART)):
        court.node.disks.first[read] = together.wait
    assert (await _verdict(court, entry(dev=PART))).effect is Effect.PERMIT


@story
async def test_marks_that_have_grown_old_are_read_again(court: Court, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(marks, "_FRESH_S", 0.0)
    assert (await _verdict(court, entry())).effect is Effect.PERMIT
    assert court.node.looked() == [SECOND, SECOND]


@story
async def test_a_session_that_ends_beside_a_slow_disk_refuses(court: Court):
    node = court.node

    def ends() -> None:
        node.session_until_ns = 1

    node.disks.first[Does.MARKS, SECOND] = ends
    assert "session" in (await node.refused(node.there[SECOND])).reason


@story
async def test_the_cluster_manager_gets_the_callers_time_and_the_permit_outlasts_it(court: Court):
    node = court.node

    async def opinion(use: UseQuery) -> Opinion:
        assert use.budget_s > SLOW_S
        return Opinion(OpinionKind.NO_OBJECTION, "")

    court.view.opinion = opinion
    court.rules(*node.policy.rules, deadline_s=LONG_S)
    assert not refuses(await _verdict(court, mount()))
    with request_clock.running(LONG_S):
        await node.take(node.there[DISK])
        node.pass_s(SLOW_S)
        await node.leases.releaser.release_unused()
        assert set(node.store.ours()) == {A}
    node.pass_s(SLOW_S)
    await node.leases.releaser.release_unused()
    assert not node.store.ours()


@story
async def test_a_slow_member_of_a_pool_holds_up_no_other(site: Site):
    site.label(BOOKS, DISK)
    node = site.node
    goes_on = node.disks.hang(Does.MARKS, DISK)
    taking = node.leases.acquire(node.there[DISK], 1, {}, budget_s=LONG_S, pools=frozenset({BOOKS}))
    slow = asyncio.ensure_future(_on_the_clock(taking))
    await until(node.looked)
    assert (await site.asks(SECOND)).effect is Effect.PERMIT and not slow.done()
    goes_on.set()
    assert (await slow).token and set(node.store.ours()) == {A, B, BOOKS.resource}


@story
async def test_the_disks_of_an_import_go_side_by_side_after_the_first(site: Site):
    site.node.disks.write(SECOND, 4096, bytes(4096))
    site.label(TANK, DISK, SECOND)
    together = threading.Barrier(2, timeout=LONG_S)
    for dev in (SECOND, THIRD):
        site.node.disks.first[Does.MARKS, dev] = together.wait
    await site.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, (b"/dev/a", b"/dev/b", b"/dev/c")))
    assert site.admitted() == {DISK, SECOND, THIRD}


@story
async def test_a_refused_spare_costs_no_other_disk_of_the_import_its_lease(site: Site):
    node = site.node
    node.disks.write(SECOND, 4096, bytes(4096))
    site.label(TANK, DISK, SECOND)
    node.disks.write(THIRD, ZFS_LIST_AT, SPARE)
    await site.watch.scan()
    label = site.watch.reader.read_label
    permitted = threading.Event()

    def unreadable() -> None:
        permitted.wait(HANG_S)
        raise OSError(errno.EIO, "Input/output error")

    async def slow_under_the_lease(dev: Any, kind: Any) -> Any:
        if dev == SECOND and B in node.store.ours():
            permitted.set()
            await until(lambda: (THIRD, Effect.REFUSE) in site.recorded)
            await node.leases.releaser.release_unused()
        return await label(dev, kind)

    node.disks.first[Does.MARKS, THIRD] = unreadable
    site.watch.reader.read_label = slow_under_the_lease
    await site.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, (b"/dev/a", b"/dev/b"), auxiliary=(b"/dev/c",)))
    assert set(node.store.ours()) == {A, B, TANK.resource} and site.admitted() == {DISK, SECOND}


@story
async def test_a_member_is_refused_if_its_pool_is_lost_while_its_disk_is_slow(site: Site):
    node = site.node
    goes_on = node.disks.hang(Does.MARKS, SECOND)
    asking = asyncio.ensure_future(site.asks(SECOND))
    await until(node.looked)
    del node.store.records[BOOKS.resource, ME.node]
    await node.leases.comparison.refresh()
    goes_on.set()
    assert "its pool has gone" in (await asking).reason


@story
async def test_a_named_lease_waits_for_a_joining_that_begins_while_it_asks(court: Court, tmp_path: Path):
    store = court.node.store
    store.join_wait_reason = ""

    async def first_call(*_: object, **__: object) -> Denied:
        del store.acquire
        store.join_wait_reason = "this node has just reached the lease store"
        return Denied(LeaseStatus.UNKNOWN, "in other words", waited_to_join=True)

    store.acquire = first_call
    names = NamedLeases(LeaseClient(store, ME, lambda: None, multi_attached=None), tmp_path, None, lambda *_: None)
    owner = reopen_owner(os.getpid(), start_ticks(os.getpid()))
    assert (await names.acquire(NamedLeaseRequest("vip/web", owner, outlives_owner=True))).token
    await names.release("vip/web", within_s=LONG_S)


@pytest.mark.parametrize(("problem", "late"), [("in other words", True), ("a label: has not answered yet", False)])
def test_a_request_rechecks_only_a_device_that_is_late(court: Court, monkeypatch, problem: str, late: bool):
    devices = court.node.devices
    looks = [[replace(court.node.there[SECOND], problem=problem, late=late)]]
    find = devices.scanner.scan_for_use

    async def first_with_a_problem(numbers):
        return looks.pop() if looks else await find(numbers)

    monkeypatch.setattr(devices.scanner, "scan_for_use", first_with_a_problem)
    assert (court.judge(mount())[1].effect is Effect.PERMIT) is late
