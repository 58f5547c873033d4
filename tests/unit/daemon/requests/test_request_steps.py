# SPDX-License-Identifier: GPL-2.0-or-later
"""The time of a request goes to the step that has held it up."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from enforcer.daemon.leases.lun_locks import LunLocks
from enforcer.model import request_clock, steps
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.resource import ResourceId, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.stores.kubernetes.workloads.events import message


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(ns=0)
    monkeypatch.setattr(steps, "boot_ns", lambda: now.ns)
    return now


async def read(clock, disk, ns):
    request_clock.step(("the marks of {}", disk))
    for _ in range(ns):
        await asyncio.sleep(0)
        clock.ns += 1


async def longest(number, work):
    own = steps.RequestSteps(number, 0, str)
    with request_clock.running(20, own):
        await work
    own.end()
    return own.longest().step


@pytest.mark.parametrize("slow", ["sda", "sdb", "sdc"])
def test_of_disks_that_are_asked_side_by_side_the_slow_one_is_named(clock, slow):
    reads = (read(clock, disk, 50 if disk == slow else 1) for disk in ("sda", "sdb", "sdc"))
    assert asyncio.run(longest(1, all_answers(reads))) == f"the marks of {slow}"


def test_the_last_in_a_queue_names_the_slowest_before_it(clock):
    turns = LunLocks(lambda: clock.ns)

    async def in_turn(ns):
        async with turns.lock([ResourceId("wwn-1")]):
            await read(clock, "sdb", ns)

    async def queue():
        return await asyncio.gather(*(longest(number, in_turn(ns)) for number, ns in enumerate((1, 50, 1, 1))))

    assert asyncio.run(queue())[-1] == "its turn after request 1, which waited for the marks of sdb"


def test_late_refusals_of_a_pod_stay_one_event_although_their_numbers_differ(clock):
    async def in_turn(turns, number, ns):
        own = steps.RequestSteps(number, clock.ns, str)
        with request_clock.running(20, own):
            async with turns.lock([ResourceId("wwn-1")]):
                await read(clock, "sdb", ns)
        return own.longest()

    async def behind(number):
        turns = LunLocks(lambda: clock.ns)
        return (await asyncio.gather(in_turn(turns, number, 50), in_turn(turns, number + 1, 1)))[1]

    intent = Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"))
    waits = [replace(asyncio.run(behind(number)), ns=number * 10**9) for number in (18, 20)]
    (said,) = {message(intent, Verdict(Effect.REFUSE, 11, Source.DEADLINE, f"late: {x}", waited=x)) for x in waits}
    assert said.endswith("late: waited for its turn after another request, which waited for the marks of sdb")
