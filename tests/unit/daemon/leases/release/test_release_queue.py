# SPDX-License-Identifier: GPL-2.0-or-later
"""Releases begin in their order, and one of many costs what one of a few does."""

from __future__ import annotations

import asyncio
import cProfile
import random

import pytest
from lab_node import Node, disk, run
from lab_waiting import HANG_S

from enforcer.daemon.leases.release import release_queue, releaser
from enforcer.daemon.leases.release.release_queue import MAX_CONCURRENT, ReleaseQueue
from enforcer.model.disks.resource import DevNum, ResourceId


@pytest.fixture(autouse=True)
def no_timer_is_due(monkeypatch) -> None:
    monkeypatch.setattr(release_queue, "_STEP_S", HANG_S)
    monkeypatch.setattr(releaser, "next_tick", lambda _: asyncio.get_running_loop().time() + HANG_S)


@pytest.mark.parametrize("told", [True, False], ids=["told of changes", "not told"])
def test_the_awaited_start_first_and_the_failed_last_and_else_the_oldest_of_a_free_lun(told: bool) -> None:
    dice = random.Random(1)
    awaited, changed, tasks, waiting, running, begun = set(), [], {}, {}, set(), set()
    drain = [lambda: [changed.pop() for _ in changed[:]]]
    queue = ReleaseQueue(awaited.__contains__, *drain * told)

    async def release(resource, last):
        async with queue.slot(resource, low_priority=last):
            begun.add(resource)
            await asyncio.Event().wait()

    def begin_by_the_rule():
        for each in sorted(waiting, key=lambda each: -1 if each in awaited else waiting[each]):
            if len(running) < MAX_CONCURRENT * (1 + (each in awaited)) and each.lun not in {r.lun for r in running}:
                running.add(each)
                del waiting[each]

    async def scenario() -> None:
        for number in range(1500):
            if waiting and dice.random() < 0.4:
                changed.append(dice.choice(list(waiting)))
                awaited.symmetric_difference_update(changed[-1:])
            if dice.randrange(60) >= len(tasks):
                new = ResourceId(f"lun-{dice.randrange(10)}", (str(number),))
                waiting[new] = dice.random() < 0.3
                tasks[new] = asyncio.create_task(release(new, waiting[new]))
                begin_by_the_rule()
            else:
                ended = dice.choice(sorted(dice.choice([running, tasks])))
                tasks.pop(ended).cancel()
                if waiting.pop(ended, None) is None:
                    running.remove(ended)
                    begin_by_the_rule()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert begun & tasks.keys() == running
            assert queue.has_waiters(ResourceId("lun-0")) == any(
                r.lun == "lun-0" and not last for r, last in waiting.items()
            )

    asyncio.run(scenario())


@pytest.mark.parametrize("name", ["wwn-x{}", "wwn-x/p{}"], ids=["of many LUNs", "of one LUN"])
def test_a_release_takes_no_more_calls_if_many_are_due_at_once(node: Node, name: str) -> None:
    async def calls_for_each(numbers: range) -> float:
        for n in numbers:
            await node.hold(node.add(disk(DevNum(65, 16 * n), f"sdx{n}", ResourceId.parse(name.format(n)))))
        released = asyncio.Queue()
        node.store.during = released.put
        with cProfile.Profile(builtins=False) as profile:
            giving_back = asyncio.create_task(node.leases.releaser.run())
            for _ in numbers:
                while await released.get() != "release done":
                    pass
        giving_back.cancel()
        await node.leases.releaser.release_unused()
        # How often the loop turns depends on the threads.
        in_python = (each for each in profile.getstats() if not isinstance(each.code, str))  # 3.15 lists builtins too
        ours = (each for each in in_python if "/lib/python" not in each.code.co_filename)
        return sum(each.callcount for each in ours) / len(numbers)

    async def scenario() -> None:
        few = await calls_for_each(range(10))
        assert await calls_for_each(range(10, 110)) <= 1.1 * few

    run(scenario())
