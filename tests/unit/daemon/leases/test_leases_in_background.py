# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases go back a few at a time. Slow work is waited for, and failed work is tried again after growing pauses."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
from lab_node import ME, PART, SECOND, B, Node, disk, run
from lab_waiting import HANG_S, at_rest, pass_s, until

from enforcer.daemon.leases.release import release_queue
from enforcer.daemon.leases.release.release_queue import MAX_CONCURRENT
from enforcer.daemon.leases.release.shutdown import release_at_shutdown
from enforcer.daemon.leases.wishes import Wishes
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.kept import KeptCause
from enforcer.model.lease import Claim, Handover, HeldLease, Liveness
from enforcer.model.request_clock import wait_s
from tools.rig.disks import Does


async def unused(node: Node, count: int) -> list[Device]:
    """So many LUNs whose last use is over."""
    made = [node.add(disk(DevNum(65, 16 * n), f"sdx{n}", ResourceId(f"wwn-x{n}"))) for n in range(count)]
    for device in made:
        await node.hold(device)
    return made


@asynccontextmanager
async def giving_back(node: Node) -> AsyncIterator[None]:
    pass_s(0)
    loop = asyncio.create_task(node.leases.releaser.run())
    try:
        yield
    finally:
        loop.cancel()


async def seconds(count: int, step_s: float = 1.0) -> None:
    """The loop's clock passes so many steps, and threads finish their work after each."""
    for _ in range(count):
        pass_s(step_s)
        await at_rest()


class SlowStore:
    """Each release waits until the test lets one through."""

    def __init__(self, node: Node) -> None:
        self.begun = 0
        self.let = asyncio.Semaphore(0)
        node.store.during = self._during

    async def _during(self, call: str) -> None:
        if call == "release":
            self.begun += 1
            await self.let.acquire()

    def answer(self, count: int) -> None:
        for _ in range(count):
            self.let.release()


@pytest.fixture
def disks_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """However slow this machine is, no disk counts as dead."""
    monkeypatch.setattr(release_queue, "_STEP_S", HANG_S)


def test_many_leases_are_released_a_few_at_a_time_however_slow_the_store_is(node: Node, monkeypatch) -> None:
    async def scenario() -> None:
        await unused(node, 20)
        store = SlowStore(node)
        monkeypatch.setattr(release_queue, "_CALM_S", -HANG_S)
        monkeypatch.setattr(release_queue, "_BUSY_SHARE", 0.0)
        async with giving_back(node):
            await until(lambda: store.begun >= MAX_CONCURRENT)
            monkeypatch.setattr(release_queue, "_CALM_S", HANG_S)
            await seconds(20, 0.1)
            assert store.begun == MAX_CONCURRENT and len(node.probed) == MAX_CONCURRENT
            store.answer(20)
            await until(lambda: not node.store.ours())
        assert store.begun == 20

    run(scenario())


def test_dead_luns_do_not_keep_the_places(node: Node, monkeypatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(release_queue, "_CALM_S", HANG_S)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))  # the daemon's has no limit
        *dead, sound = await unused(node, 2 * MAX_CONCURRENT + 1)
        answers = [node.disks.hang(Does.CLAIM, device.dev) for device in dead]
        releasing = asyncio.create_task(node.leases.releaser.release_unused())
        try:
            await until(lambda: node.probed)
            await seconds(15, 0.1)
            await until(lambda: sound.resources[0] not in node.store.ours())
            assert len(node.store.ours()) == len(dead)
        finally:
            for each in answers:
                each.set()
        await releasing

    run(scenario())


@pytest.mark.usefixtures("disks_answer")
def test_a_lease_that_another_node_waits_for_goes_before_the_others(node: Node) -> None:
    async def scenario() -> None:
        *_, last = await unused(node, 3 * MAX_CONCURRENT)
        store = SlowStore(node)
        releasing = asyncio.create_task(node.leases.releaser.release_unused())
        await until(lambda: store.begun == MAX_CONCURRENT)
        node.store.hold(ResourceId(WISHES, ("x",)), mode=Mode.CW, facts={"awaited": str(last.resources[0])})
        await node.leases.comparison.refresh()
        store.answer(1)
        await until(lambda: store.begun > MAX_CONCURRENT)
        assert last.dev in dict(node.probed)
        store.answer(3 * MAX_CONCURRENT)
        await releasing

    run(scenario())


@pytest.mark.usefixtures("disks_answer")
def test_a_lease_that_gets_a_hand_over_while_it_waits_goes_before_the_others(node: Node) -> None:
    async def scenario() -> None:
        *_, last = await unused(node, 3 * MAX_CONCURRENT)
        store = SlowStore(node)
        releasing = asyncio.create_task(node.leases.releaser.release_unused())
        await until(lambda: store.begun == MAX_CONCURRENT)
        node.leases._held.tighten(Claim(last.resources[0], handover=Handover("node-2", "boot-2", "qemu:1")))
        store.answer(1)
        await until(lambda: store.begun > MAX_CONCURRENT)
        assert last.dev in dict(node.probed)
        store.answer(3 * MAX_CONCURRENT)
        await releasing

    run(scenario())


def test_a_caller_that_waits_on_notifies_the_holder_until_it_has_gone(node: Node) -> None:
    async def scenario() -> None:
        pass_s(0)
        wishes, blocking = Wishes(node.client), [HeldLease(node.store.hold(B), Liveness.LIVE)]
        wishes.wait_for(blocking)
        await seconds(8, 0.5)
        assert not node.store.calls, "a short wait writes nothing"
        for _ in range(10):
            wishes.wait_for(blocking)
            await seconds(1, 0.5)
        (wish,) = node.store.ours()
        assert node.store.records[wish, ME.node].facts["awaited"] == str(B)
        await seconds(8, 0.5)
        assert node.store.calls == ["acquire", "release"]

    run(scenario())


@pytest.mark.usefixtures("disks_answer")
def test_one_release_runs_at_a_time_while_a_caller_asks(node: Node) -> None:
    async def scenario() -> None:
        await unused(node, 2 * MAX_CONCURRENT)
        store = SlowStore(node)
        answers = node.disks.hang(Does.DROP, SECOND)
        asking = asyncio.create_task(node.take(node.there[SECOND]))
        await until(lambda: node.disks.times(Does.DROP, SECOND))
        releasing = asyncio.create_task(node.leases.releaser.release_unused())
        await until(lambda: store.begun)
        closing = [hold for _, hold in node.held().values() if hold != node.held()[B][1]]
        answers.set()
        assert len(closing) == 1
        store.answer(2 * MAX_CONCURRENT)
        await asyncio.gather(asking, releasing)

    run(scenario())


def test_the_pauses_after_failures_grow_and_the_lease_goes_in_the_end(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.store.out_of_reach = True
        async with giving_back(node):
            for _ in range(30):
                await seconds(1)
                await until(lambda: not node.leases.releaser._release_tasks)
            assert 4 <= node.store.calls.count("release") <= 9
            node.store.out_of_reach = False
            await seconds(10)
            await until(lambda: not node.store.ours())

    run(scenario())


@pytest.mark.parametrize(("what", "cause"), [(Does.CLAIM, KeptCause.OPEN), (Does.DROP, KeptCause.UNWRITTEN)])
def test_a_slow_disk_is_asked_once_and_waited_for(node: Node, what: Does, cause: KeptCause) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.disks.done.clear()
        answers = node.disks.hang(what, SECOND)
        async with giving_back(node):
            await until(lambda: node.disks.times(what, SECOND))
            await seconds(10, 3)
            kept = node.leases.get(B).kept
            answers.set()
            assert kept.cause is cause
            await until(lambda: not node.store.ours())
        assert node.disks.times(what, SECOND) == 1

    run(scenario())


def test_a_slow_call_of_the_store_is_waited_for_and_not_started_again(node: Node) -> None:
    async def slow(call: str) -> None:
        async with asyncio.timeout(wait_s(3.0)):  # as every store limits its calls
            await asyncio.sleep(8.0 if call == "release" else 0.0)

    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        node.store.during = slow
        async with giving_back(node):
            await until(lambda: "release" in node.store.calls)
            await seconds(10)
            assert not node.store.ours() and node.store.calls.count("release") == 1

    run(scenario())


def test_a_slow_release_yields_to_a_caller_who_wants_its_lun(node: Node) -> None:
    async def scenario() -> None:
        await node.hold(node.there[SECOND])
        answers = node.disks.hang(Does.CLAIM, SECOND)
        async with giving_back(node):
            await until(lambda: node.probed)
            await seconds(4, 3)
            asking = asyncio.create_task(node.take(node.there[SECOND]))
            await seconds(3)
            made_way = asking.done()
            answers.set()
            assert made_way and asking.result().token == node.store.ours()[B]

    run(scenario())


def test_after_a_restart_a_scan_frees_the_leases_however_late_it_ends(node: Node, monkeypatch) -> None:
    begun: list[int] = []
    over = threading.Event()

    def uses() -> dict:
        begun.append(1)
        over.wait(HANG_S)
        return {}

    async def scenario() -> None:
        for dev in (PART, SECOND):
            await node.hold(node.there[dev])
        node.build()
        await node.leases.adopt_with_facts()
        monkeypatch.setattr(node.disks, "scan_uses", uses)
        monkeypatch.setattr("enforcer.storage.usage.process_scans._STUCK_S", 10 * HANG_S)
        async with giving_back(node):
            await until(lambda: begun)
            await seconds(6, 20)
            assert [kept.cause for _, kept in node.leases.kept.local()] == [KeptCause.PROCESSES] * 2
            assert not node.leases._locks._locks.get(B.lun, asyncio.Lock()).locked(), "callers need not wait for it"
            over.set()
            await until(lambda: not node.store.ours())
        assert len(begun) == 1

    try:
        run(scenario())
    finally:
        over.set()


@pytest.mark.usefixtures("disks_answer")
def test_a_daemon_that_ends_goes_on_while_leases_keep_being_released(node: Node) -> None:
    async def scenario() -> None:
        pass_s(0)
        await unused(node, 5)
        store = SlowStore(node)
        ending = asyncio.create_task(release_at_shutdown(node.leases, node.devices, lambda: asyncio.sleep(0)))
        await until(lambda: store.begun == MAX_CONCURRENT)
        for left in reversed(range(5)):
            await seconds(1, 2.5)
            store.answer(1)
            await until(lambda left=left: ending.done() or len(node.leases.held()) == left)
        assert await ending == []

    run(scenario())
