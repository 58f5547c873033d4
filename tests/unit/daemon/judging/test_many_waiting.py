# SPDX-License-Identifier: GPL-2.0-or-later
"""Callers that wait for dead disks keep no other caller waiting, however many they are."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace

import pytest
from lab_court import mount, resolver_of
from lab_node import SECOND

from enforcer.daemon.base import newest_first
from enforcer.daemon.base.newest_first import NewestFirstLock
from enforcer.daemon.devices import path_watch
from enforcer.daemon.devices.path_watch import PathWatch
from enforcer.daemon.requests.request import Request
from enforcer.model.disks.resource import DevNum
from enforcer.storage import paths
from enforcer.util.clock import boot_ns

LONG_S = 60
DEVICES = [DevNum(253, minor) for minor in range(100)]


def run(scenario):
    async def in_time():
        async with asyncio.timeout(LONG_S):
            await scenario

    asyncio.run(in_time())


async def begun(work):
    task = asyncio.create_task(work)
    await asyncio.sleep(0)
    return task


class Turns:
    def __init__(self):
        self.turns, self.order, self.go = NewestFirstLock(), [], asyncio.Event()

    async def work(self, name, *, last=False, hangs=False):
        async with self.turns.lock(last=last):
            self.order.append(name)
            await (asyncio.Event() if hangs else self.go).wait()


def test_one_works_at_a_time_the_newest_first_and_those_without_a_path_last(monkeypatch):
    monkeypatch.setattr(newest_first, "MAX_HOLD_S", LONG_S)
    monkeypatch.setattr(newest_first, "MAX_WAIT_S", LONG_S)

    async def scenario():
        t = Turns()
        names = ("first", "dead 1", "older", "newer", "dead 2")
        tasks = [await begun(t.work(name, last=name.startswith("dead"))) for name in names]
        assert t.order == ["first"]
        t.go.set()
        await asyncio.gather(*tasks)
        assert t.order == ["first", "newer", "older", "dead 1", "dead 2"]

    run(scenario())


def test_work_that_hangs_loses_its_slot(monkeypatch):
    monkeypatch.setattr(newest_first, "MAX_WAIT_S", 2 * LONG_S)

    async def scenario():
        t = Turns()
        t.go.set()
        hung = await begun(t.work("hung", hangs=True))
        await t.work("next")
        assert t.order == ["hung", "next"] and not hung.done()

    run(scenario())


def test_newer_work_that_hangs_does_not_add_up(monkeypatch):
    monkeypatch.setattr(newest_first, "MAX_HOLD_S", 2 * LONG_S)
    monkeypatch.setattr(newest_first, "MAX_WAIT_S", 0.05)

    async def scenario():
        t = Turns()
        t.go.set()
        tasks = [await begun(t.work(number, hangs=number != 1)) for number in range(100)]
        await tasks[1]
        assert 1 in t.order

    run(scenario())


@pytest.mark.parametrize("steps", range(3), ids=["while it waits", "as its turn comes", "in its turn"])
def test_a_caller_that_gives_up_blocks_nobody(monkeypatch, steps):
    monkeypatch.setattr(newest_first, "MAX_WAIT_S", 2 * LONG_S)
    monkeypatch.setattr(newest_first, "MAX_HOLD_S", 2 * LONG_S)

    async def scenario():
        t = Turns()
        _, older, gone = [await begun(t.work(name, hangs=name == "gone")) for name in ("first", "older", "gone")]
        t.go.set()
        for _ in range(steps):
            await asyncio.sleep(0)
        gone.cancel()
        await older
        await t.work("later")
        assert t.order[-2:] == ["older", "later"]

    run(scenario())


class Paths:
    def __init__(self, monkeypatch):
        self.dead, self.looks = set(DEVICES), []
        monkeypatch.setattr(paths, "find_no_path", self.no_path)
        monkeypatch.setattr(path_watch, "PAUSE_S", 0.01)

    def no_path(self, _disks, dev):
        self.looks.append((threading.get_ident(), dev))
        return paths.NoPath(str(dev), queues=True) if dev in self.dead else None


def test_one_round_checks_each_device_once_and_wakes_only_those_whose_path_is_back(monkeypatch):
    async def scenario():
        san, watch = Paths(monkeypatch), PathWatch(None)
        waits = [asyncio.create_task(watch.wait(dev, LONG_S)) for dev in DEVICES * 2]
        san.dead.remove(DEVICES[7])
        assert await waits[7] and await waits[107]
        assert sum(wait.done() for wait in waits) == 2
        threads, devices = zip(*san.looks[: len(DEVICES)], strict=True)
        assert len(set(threads)) == 1 and sorted(devices) == DEVICES
        assert set(filter(watch.had_no_path, DEVICES)) == san.dead
        monkeypatch.setattr(path_watch, "RECENT_S", 0)
        assert not any(map(watch.had_no_path, DEVICES)), "an old look says nothing"

    run(scenario())


def test_a_round_that_fails_wakes_all_callers(monkeypatch):
    async def scenario():
        Paths(monkeypatch).dead = None
        assert await PathWatch(None).wait(DEVICES[0], LONG_S)

    run(scenario())


def test_nothing_is_checked_once_the_time_of_all_callers_is_over(monkeypatch):
    async def scenario():
        san, watch = Paths(monkeypatch), PathWatch(None)
        assert not await watch.wait(DEVICES[0], 0.05) and not await watch.wait(DEVICES[0], -1)
        await watch._rounds
        san.dead.clear()
        assert await watch.wait(DEVICES[0], LONG_S), "the rounds begin again"

    run(scenario())


def test_a_path_that_returns_after_the_last_round_still_counts(court, monkeypatch):
    async def scenario():
        san, node = Paths(monkeypatch), court.node
        san.dead.add(SECOND)

        async def too_late(*_):
            san.dead.clear()
            return False

        monkeypatch.setattr(PathWatch, "wait", too_late)
        request = Request.from_entry(mount())
        request.deadline_ns = boot_ns()
        request.resolved = replace(
            request.resolved, device=replace(node.there[SECOND], carrier=True), problem="no live path"
        )
        await resolver_of(node).await_path(request)
        assert (request.resolved.dev, request.resolved.problem) == (SECOND, "")

    run(scenario())


def test_the_requests_of_a_burst_check_their_devices_one_at_a_time(court, monkeypatch):
    monkeypatch.setattr(newest_first, "MAX_HOLD_S", LONG_S)
    monkeypatch.setattr(newest_first, "MAX_WAIT_S", LONG_S)
    node, looking, at_once = court.node, [], []
    find = node.devices.scanner.scan_for_use

    async def counted(devices):
        looking.extend(devices)
        at_once.append(len(looking))
        found = await find(devices)
        del looking[: len(devices)]
        return found

    async def scenario():
        stage = resolver_of(node)
        await asyncio.gather(*(stage.resolve(Request.from_entry(mount())) for _ in range(20)))
        assert max(at_once) == 1

    monkeypatch.setattr(node.devices.scanner, "scan_for_use", counted)
    run(scenario())
