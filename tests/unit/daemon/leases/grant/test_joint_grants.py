# SPDX-License-Identifier: GPL-2.0-or-later
"""First uses of volumes that wait for one LUN share a grant. Each still has its own checks and its own verdict."""

from __future__ import annotations

import asyncio

import pytest
from lab_bursts import LUN, Group, numbers, refused, resource, verdicts
from lab_court import entry
from lab_marks import mmp
from lab_node import ME, turn
from lab_reserving import story
from lab_waiting import LONG_S

from enforcer.daemon.leases.grant.joint_grants import MAX_LEASES
from enforcer.kernel.abi import GuardState
from enforcer.model.intent import Effect, Source
from enforcer.storage import disk_access
from enforcer.storage.marks.reader import HEAD_BYTES
from tools.rig.array import WE
from tools.rig.disks import Does
from tools.rig.group import DISK, map_of, place_of
from tools.rig.labels import lvm_head

SIX = tuple(range(6))
# Volume 0 is served alone. Then volume 1 has the turn, and asks for those behind it.
in_each_role = pytest.mark.parametrize("odd", [1, 3], ids=["it has the turn", "it waits behind"])


@pytest.fixture
def group(court, monkeypatch):
    return Group(court, monkeypatch, 8)


def asked(group):
    return [numbers(each) for each in group.store.asked]


def own_steps(group, number):
    return [what for what, dev in group.disks.done if dev == map_of(number) and what in (Does.DROP, Does.MARKS)]


# -- one grant for many ------------------------------------------------------------------------------------------------


@story
async def test_many_first_uses_need_few_calls_of_the_store(court, monkeypatch):
    count = 1 + MAX_LEASES + 5
    group = Group(court, monkeypatch, count)
    assert not refused(await group.burst(*range(count)))
    assert [len(each) for each in asked(group)] == [1, MAX_LEASES, 5]
    assert {group.node.state(map_of(number)) for number in range(count)} == {GuardState.LIVE}


@story
async def test_nothing_is_leased_unasked_and_each_lease_is_that_of_its_own_use(group):
    assert not refused(await group.burst(0, 2, 5, 7))
    assert asked(group) == [{0}, {2, 5, 7}]
    for number in (0, 2, 5, 7):
        lease = group.store.records[resource(number), ME.node]
        assert (lease.facts["volume"], lease.extents) == (f"vg/lv{number}", place_of(number)[1])


@story
async def test_each_volume_drops_its_cached_blocks_and_then_reads_its_marks_after_its_grant(group):
    early = []
    for number in SIX:
        for what in (Does.DROP, Does.MARKS):
            group.disks.first[what, map_of(number)] = lambda n=number: (
                (n in group.leased() and group.node.state(map_of(n)) is not GuardState.LIVE) or early.append(n)
            )
    assert not refused(await group.burst(*SIX))
    assert [own_steps(group, number) for number in SIX] == [[Does.DROP, Does.MARKS]] * len(SIX)
    assert not early, "it is leased by then, and the guard lets nobody pass yet"


# -- one volume is refused or late alone -------------------------------------------------------------------------------


@in_each_role
@story
async def test_a_volume_that_is_held_elsewhere_is_refused_alone(group, odd):
    theirs = group.store.hold(resource(odd), extents=place_of(odd)[1])
    answers = await group.burst(*SIX)
    assert refused(answers) == {odd}
    assert [held.lease for held in answers[odd].blocking] == [theirs]
    assert group.leased() == {*SIX} - {odd}
    assert asked(group) == [{0}, {1, 2, 3, 4, 5}, {1, 2, 3, 4, 5} - {odd}]


@story
async def test_each_refused_volume_names_only_its_own_holder(group):
    theirs = {number: group.store.hold(resource(number), extents=place_of(number)[1]) for number in (1, 3, 4)}
    answers = await group.burst(*SIX)
    assert {n: [held.lease for held in answers[n].blocking] for n in refused(answers)} == {
        number: [lease] for number, lease in theirs.items()
    }


@in_each_role
@story
async def test_a_volume_with_a_foreign_mark_is_refused_alone_and_its_lease_goes(group, odd):
    group.disks.write(map_of(odd), 0, mmp("stranger"))
    answers = await group.burst(*SIX)
    assert refused(answers) == {odd}
    assert answers[odd].source is Source.VETO and "stranger" in answers[odd].reason
    await group.node.leases.releaser.release_unused()
    assert group.leased() == {*SIX} - {odd}


@in_each_role
@story
async def test_a_volume_with_an_old_map_is_refused_alone_and_its_lease_goes(group, odd):
    """Another node moves it while the store is asked, so only a read after its own grant shows that."""

    async def move(call):
        if call == "acquire done" and odd in group.leased():
            group.disks.write(DISK, 0, lvm_head({n: 20 if n == odd else n for n in range(8)}, seqno=2))

    async with group.queued(*SIX) as tasks:
        group.store.during = move
    answers = await verdicts(tasks)
    assert refused(answers) == {odd}
    assert answers[odd].source is Source.VETO and f"lv{odd}" in answers[odd].reason
    await group.node.leases.releaser.release_unused()
    assert group.leased() == {*SIX} - {odd}


@in_each_role
@pytest.mark.parametrize("step", [Does.DROP, Does.MARKS], ids=["its cache", "its marks"])
@story
async def test_a_slow_volume_is_late_alone(group, odd, step):
    answers = group.disks.hang(step, map_of(odd))
    try:
        async with group.queued(*SIX) as tasks:
            slow = tasks.pop(odd)
        assert not refused(await verdicts(tasks))
        await group.use(6)
        assert not slow.done() and group.node.state(map_of(odd)) is not GuardState.LIVE
    finally:
        answers.set()
    assert (await slow).effect is Effect.PERMIT


# -- callers that go ---------------------------------------------------------------------------------------------------


@in_each_role
@story
async def test_nothing_is_asked_for_a_caller_that_has_gone(group, odd):
    async with group.queued(*SIX) as tasks:
        tasks.pop(odd).cancel()
        await turn()
    assert not refused(await verdicts(tasks))
    assert asked(group) == [{0}, {1, 2, 3, 4, 5} - {odd}]


@in_each_role
@pytest.mark.parametrize("moment", ["acquire", "acquire done", "the look at the disk"])
@story
async def test_a_caller_that_goes_during_the_grant_leaves_no_lease_for_good(group, odd, moment):
    loop = asyncio.get_running_loop()

    async def cancel(call):
        if call == moment and odd in asked(group)[-1] and not gone.done():
            gone.cancel()
            await turn()

    async with group.queued(*SIX) as tasks:
        gone, group.store.during = tasks.pop(odd), cancel
        if moment == "the look at the disk":
            group.disks.first[Does.MARKS, DISK] = lambda: (
                odd in group.leased() and loop.call_soon_threadsafe(gone.cancel)
            )
    assert not refused(await verdicts(tasks))
    assert gone.cancelled()
    assert group.node.state(map_of(odd)) is not GuardState.LIVE, "its marks were never read"
    for number in tasks:
        group.node.count(map_of(number), uses=1)
    group.pass_s(120)
    await group.node.leases.comparison.refresh()
    await group.node.leases.releaser.release_unused()
    assert group.leased() == {*SIX} - {odd}


# -- the shared second -------------------------------------------------------------------------------------------------


async def asks_the_lun(group, use):
    """Tell whether a use asks for the LUN's name, and for its reservation."""
    names, reservations = group.disks.inquiries, len(group.array.commands)
    await use
    return group.disks.inquiries > names, len(group.array.commands) > reservations


BOTH, NEITHER = (True, True), (False, False)


@story
async def test_volumes_share_the_answers_of_their_lun_for_one_second(group):
    assert await asks_the_lun(group, group.use(0)) == BOTH
    group.pass_s(0.9)
    assert await asks_the_lun(group, group.use(1)) == NEITHER
    assert own_steps(group, 1) == [Does.DROP, Does.MARKS]
    group.pass_s(0.1)
    assert await asks_the_lun(group, group.use(2)) == BOTH, "a use that has not asked makes the second no longer"
    assert await asks_the_lun(group, group.use(3)) == NEITHER


@story
async def test_the_second_begins_with_the_question_and_not_with_the_grant(group):
    async def slowly(call):
        group.pass_s(call == "acquire")

    group.store.during = slowly
    await group.use(0)
    group.store.during = None
    assert await asks_the_lun(group, group.use(1)) == BOTH


@pytest.mark.parametrize("second", [0, 1], ids=["the same volume", "another volume"])
@story
async def test_the_answers_end_with_the_lease_of_the_volume_that_has_asked(group, second):
    await group.use(0)
    await group.node.leases.releaser.release_unused()
    assert not group.leased()
    assert await asks_the_lun(group, group.use(second)) == BOTH


@story
async def test_a_whole_lun_always_asks(group):
    async def whole():
        assert (await group.court.judging(entry(dev=DISK)))[1].effect is Effect.PERMIT

    await group.use(0)
    assert await asks_the_lun(group, whole()) == BOTH
    assert LUN in group.store.ours()


@story
async def test_a_foreign_reservation_refuses_all_of_a_grant_and_is_shared_with_nobody_as_good(group):
    array = group.array
    array.keys, array.type, array.holder = {"iqn.2026-01.test:stranger": 7}, WE, "iqn.2026-01.test:stranger"
    assert refused(await group.burst(*SIX)) == {*SIX}
    array.forget()
    await group.use(6)


@story
async def test_within_the_second_a_volume_still_reads_its_group(group):
    await group.use(0)
    group.disks.write(DISK, 0, lvm_head({n: 20 if n == 1 else n for n in range(8)}, seqno=2))
    assert (await group.open(1)).source is Source.VETO
    await group.use(2)


# -- reads -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def quick_disks(monkeypatch):
    """No disk counts as slow, however busy this machine is. A slow one gets its questions side by side."""
    monkeypatch.setattr(disk_access, "_SLOW_S", LONG_S)


def reads_of_the_start(group, dev):
    return sum(each == dev and offset + length <= HEAD_BYTES for each, offset, length in group.reads)


@pytest.mark.usefixtures("quick_disks")
@story
async def test_the_start_of_a_disk_is_read_once_for_one_use(group):
    for number in (0, 1):
        group.pass_s(2)
        group.reads.clear()
        await group.use(number)
        assert (reads_of_the_start(group, DISK), reads_of_the_start(group, map_of(number))) == (1, 1), group.reads


@pytest.mark.usefixtures("quick_disks")
@story
async def test_the_start_of_a_disk_is_read_once_for_all_uses_of_a_grant(group):
    assert not refused(await group.burst(*SIX))
    assert reads_of_the_start(group, DISK) == len(asked(group)) == 2, group.reads
