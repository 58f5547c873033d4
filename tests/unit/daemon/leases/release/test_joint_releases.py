# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases of one LUN that are ready go back in one call of the store. Nobody waits for one that is not."""

from __future__ import annotations

import asyncio
import errno

import pytest
from lab_bursts import Group, JointStore, numbers, resource
from lab_node import ME, B, turn
from lab_reserving import story
from lab_waiting import until

from enforcer.daemon.checks.joint_releases import JointReleases
from enforcer.kernel.abi import GuardState
from enforcer.model.clean_release import Release
from enforcer.util.errors import StoreUnavailable
from tools.rig.disks import Does
from tools.rig.group import map_of

SIX = tuple(range(6))


async def unused(court, monkeypatch, count):
    """Make a group whose volumes are all leased, and whose uses have ended."""
    group = Group(court, monkeypatch, count)
    await asyncio.gather(*map(group.use, range(count)))
    return group


def sent(store):
    return [numbers(each.resource for each in call) for call in store.released]


# -- on a node ---------------------------------------------------------------------------------------------------------


@story
async def test_the_releases_of_many_volumes_need_few_calls_of_the_store(court, monkeypatch):
    group = await unused(court, monkeypatch, 30)
    assert len(set(group.store.ours().values())) > 1, "they have several tokens"

    async def answer_when_all_are_ready(call):
        """The store is slower than the looks at the disks, however busy this machine is."""
        if call == "release":
            held = [group.node.leases.get(each) for each in group.node.held()]
            await until(lambda: all(each.release_sent or each.state.live for each in held))
            await turn()

    group.store.during = answer_when_all_are_ready
    await group.node.leases.releaser.release_unused()
    assert len(group.store.released) <= 3, "the first begins alone, and so may the first call of all others"
    assert not group.leased() and not group.node.held()
    assert {group.node.state(map_of(number)) for number in range(30)} == {GuardState.FREE}


@pytest.mark.parametrize("odd", [0, 3])
@story
async def test_a_slow_volume_holds_up_no_other_release_and_no_grant(court, monkeypatch, odd):
    group = await unused(court, monkeypatch, 6)
    answers = group.disks.hang(Does.CLAIM, map_of(odd))
    try:
        releasing = asyncio.create_task(group.node.leases.releaser.release_unused())
        await until(lambda: group.node.held().keys() == {resource(odd)})
        assert (await group.open(5)).token
        assert group.leased() == {odd, 5} and not releasing.done()
    finally:
        answers.set()
    await releasing
    assert group.leased() == {5}


@pytest.mark.parametrize("trouble", ["it is claimed", "its disk fails", "it is in use"])
@story
async def test_a_volume_that_cannot_go_stays_alone_and_goes_later(court, monkeypatch, trouble):
    group = await unused(court, monkeypatch, 6)
    if trouble == "it is in use":
        group.node.count(map_of(2), uses=1)
    else:
        group.disks.fail(Does.CLAIM, map_of(2), errno.EBUSY if trouble == "it is claimed" else errno.EIO)
    await group.node.leases.releaser.release_unused()
    assert group.leased() == {2} and group.node.state(map_of(2)) is GuardState.LIVE
    group.disks.first.clear()
    group.node.count(map_of(2))
    await group.node.leases.releaser.release_unused()
    assert not group.leased()


@story
async def test_a_lease_that_the_store_has_lost_keeps_no_other(court, monkeypatch):
    group = await unused(court, monkeypatch, 6)
    del group.store.records[resource(2), ME.node]
    await group.node.leases.releaser.release_unused()
    assert not group.leased() and not group.node.held()


@story
async def test_without_an_answer_each_lease_of_the_call_stays_closed_until_the_next_try(court, monkeypatch):
    group = await unused(court, monkeypatch, 6)
    group.store.loses["release"] = len(SIX)
    await group.node.leases.releaser.release_unused()
    assert {group.node.state(map_of(number)) for number in SIX} == {GuardState.CLOSING}
    group.store.loses.clear()
    await group.node.leases.releaser.release_unused()
    assert not group.leased() and not group.node.held()


# -- in the line of one LUN --------------------------------------------------------------------------------------------


class Line:
    """Volume 0 is in the store, and the releases of the others wait behind it."""

    def __init__(self):
        self.store = JointStore()
        self.joint = JointReleases(self.store)
        self.tasks = {}

    async def fill(self):
        _, self.goes_on = self.store.stall("release")
        for number in range(4):
            self.tasks[number] = self.release(resource(number))
        await turn()
        return self

    def release(self, what):
        return asyncio.create_task(self.joint.release(Release(what, self.store.hold(what, ME).token)))

    async def end(self):
        """Return the error of each release that has one."""
        self.goes_on.set()
        ends = await asyncio.gather(*self.tasks.values(), return_exceptions=True)
        return {number: type(end) for number, end in zip(self.tasks, ends, strict=True) if end}


@pytest.mark.parametrize("odd", [1, 2], ids=["it is the next", "it waits behind"])
@story
async def test_a_cancelled_release_is_never_sent(odd):
    line = await Line().fill()
    line.tasks[odd].cancel()
    assert await line.end() == {odd: asyncio.CancelledError}
    await line.release(resource(4))
    assert sent(line.store) == [{0}, {1, 2, 3} - {odd}, {4}]
    assert numbers(line.store.ours()) == {odd}


@story
async def test_if_the_sender_is_cancelled_the_others_go_again_without_it():
    line = await Line().fill()
    came, _ = line.store.stall("release")
    line.goes_on.set()
    await came.wait()
    line.tasks[1].cancel()
    assert await line.end() == {1: asyncio.CancelledError}
    assert sent(line.store) == [{0}, {1, 2, 3}, {2, 3}]
    assert numbers(line.store.ours()) == {1}


@story
async def test_a_failed_call_fails_those_that_it_had_and_no_later_one():
    line = await Line().fill()
    came, goes_on = line.store.stall("release")
    line.goes_on.set()
    await came.wait()
    line.tasks[4] = line.release(resource(4))
    await turn()
    line.store.loses["release"] = 1
    goes_on.set()
    assert await line.end() == dict.fromkeys((1, 2, 3), StoreUnavailable)
    assert sent(line.store) == [{0}, {1, 2, 3}, {4}]


@story
async def test_a_slow_call_holds_up_no_other_lun():
    line = await Line().fill()
    other = line.release(B)
    await turn()
    assert other.done() and B not in line.store.ours()
    assert not await line.end()
