# SPDX-License-Identifier: GPL-2.0-or-later
"""A mark on the disk refuses what the store granted, names itself, gives the lease back, and permits nothing."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import time
from datetime import UTC, datetime
from typing import Any

import pytest
from lab_marks import PV, mmp
from lab_node import A1, DISK, ME, OTHER, PART, PART2, SECOND, A, B, Node, disk, run
from lab_waiting import LONG_S, in_vain

from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.storage.marks.marks import SilenceFact
from tools.rig.disks import Does

THEIRS, OURS, HOST = "node-2", ME.node, os.uname().nodename
MAP = DevNum(254, 0)
REMEDY = (
    "first look for the other machine; only if this LUN is a copy that the storage has made, set copy = true in its "
    "rule; otherwise end its use on node-2; "
    "if that machine is off for certain: enforcer veto clear /dev/sdb"
)


def still(node: Node, dev: DevNum, owner: str, written_s: float = 0) -> None:
    """The owner has the disk mounted, or had it when it died."""
    node.disks.write(dev, 0, mmp(owner, written_s=written_s))


def moving(node: Node, dev: DevNum, owner: str, written_s: float = 0) -> None:
    """The owner writes its mark again and again."""
    beats = itertools.count()
    node.disks.first[Does.MARKS, dev] = lambda: node.disks.write(
        dev, 0, mmp(owner, beat=next(beats), written_s=written_s)
    )


def clean(node: Node, dev: DevNum) -> None:
    node.disks.write(dev, 0, bytes(len(mmp(""))))


async def let_go(node: Node, dev: DevNum = SECOND, resource: Any = B, holder: Holder = OTHER) -> None:
    """The daemon sees another node's lease, and then that it is gone."""
    lease = node.store.hold(resource, holder)
    await node.leases.comparison.refresh()
    del node.store.records[resource, lease.holder.node]


def test_the_mark_of_a_stranger_refuses_by_name_after_one_read(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        denied = await node.refused(node.there[SECOND])
        assert (denied.status, denied.veto, denied.remedy) == (LeaseStatus.UNKNOWN, "ext4-mmp", REMEDY)
        assert denied.reason.startswith("sdb: its MMP block: mounted on node-2 as sda1, and nothing says")
        assert node.looked() == [SECOND] and denied.blocking == ()

    run(story())


def test_what_is_vetoed_is_released_and_asked_again(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        await node.refused(node.there[SECOND], 1)
        await node.refused(node.there[SECOND], 2)  # before it was given back: held, and still not usable
        assert node.looked() == [SECOND, SECOND] and node.entry(SECOND).state != GuardState.LIVE
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {} and node.held() == {}
        clean(node, SECOND)
        await node.take(node.there[SECOND], 3)
        assert node.state(SECOND) is GuardState.LIVE

    run(story())


def test_a_disk_without_marks_is_read_once(node: Node) -> None:
    async def story() -> None:
        await node.hold(node.there[SECOND])
        assert node.looked() == [SECOND]
        await node.take(node.there[SECOND], 2)  # it never was out of our hands
        assert node.looked() == [SECOND]

    run(story())


@pytest.mark.parametrize("owner", [OURS, HOST])
def test_our_own_mark_of_an_earlier_boot_is_no_objection_unless_it_moves(node: Node, owner: str) -> None:
    async def story() -> None:
        still(node, SECOND, owner)
        await node.hold(node.there[SECOND])
        assert node.looked() == [SECOND, SECOND]
        await node.leases.releaser.release_unused()
        moving(node, SECOND, owner)
        denied = await node.refused(node.there[SECOND])
        assert denied.veto == "ext4-mmp" and denied.reason.endswith("and it is still being written")

    run(story())


def test_a_mark_that_never_moves_costs_no_second_read(node: Node) -> None:
    async def story() -> None:
        node.disks.write(SECOND, 0, PV)  # of a volume group that belongs to ha1
        (node.sysfs / "etc/lvm").mkdir(parents=True)
        settings = 'global/system_id_source = "lvmlocal" local { system_id = "ha0" extra_system_ids = ["ha1"] }'
        (node.sysfs / "etc/lvm/lvmlocal.conf").write_text(settings)
        await node.take(node.there[SECOND])
        assert node.looked() == [SECOND]

    run(story())


@pytest.mark.parametrize("moves", [False, True])
def test_a_node_that_released_its_lease_left_an_old_mark_unless_it_moves(node: Node, moves: bool) -> None:
    async def story() -> None:
        (moving if moves else still)(node, SECOND, THEIRS, written_s=time.time())
        await let_go(node)
        await node.leases.comparison.refresh()
        if moves:
            assert (await node.refused(node.there[SECOND])).veto == "ext4-mmp"
        else:
            await node.take(node.there[SECOND])

    run(story())


def test_a_lease_that_was_taken_over_by_our_own_grant_excuses(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        await let_go(node)  # gone, and our grant is the first to show it
        await node.take(node.there[SECOND])

    run(story())


def test_a_release_elsewhere_says_nothing_of_this_disk(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        await let_go(node, PART, A1)
        await node.leases.comparison.refresh()
        assert (await node.refused(node.there[SECOND])).veto
        still(node, PART2, THEIRS)  # another partition of that disk
        assert (await node.refused(node.there[PART2])).veto

    run(story())


def test_a_node_that_took_it_again_has_not_released(node: Node) -> None:
    async def story() -> None:
        await let_go(node)
        await node.leases.comparison.refresh()
        node.store.hold(B)
        await node.leases.comparison.refresh()
        assert node.leases.mark_checker._releases_on({B}) == []
        assert (await node.refused(node.there[SECOND])).status is LeaseStatus.ELSEWHERE
        assert node.looked() == []  # the store said no already

    run(story())


def test_a_mark_made_after_the_release_is_a_new_use(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS, written_s=time.time() + 3600)
        await let_go(node)
        await node.leases.comparison.refresh()
        assert (
            "newer than what is known of node-2: it released its lease"
            in (await node.refused(node.there[SECOND])).reason
        )

    run(story())


@pytest.mark.parametrize(
    ("who", "ago_s", "excused"),
    [
        ("node-2", 0.0, True),
        ("node-2", 7200.0, False),  # before the mark was made
        ("node-3", 0.0, False),
        ("node-2", None, False),
    ],
)
def test_the_stores_fencing_facts_outlive_the_daemon(node: Node, who: str, ago_s: float | None, excused: bool) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS, written_s=time.time() - 5)
        at = "yesterday" if ago_s is None else datetime.fromtimestamp(time.time() - ago_s, UTC).isoformat()
        node.store.fenced = {(who, "boot-9"): at}
        outcome = await node.leases.acquire(node.there[SECOND], 1, {}, budget_s=LONG_S)
        assert isinstance(outcome, Denied) is not excused

    run(story())


def test_a_fencing_fact_is_newer_than_a_release(node: Node) -> None:
    async def story() -> None:
        await let_go(node)
        await node.leases.comparison.refresh()
        node.leases.mark_checker._released_by_lun[B.lun][B]["node-2"] = SilenceFact(
            time.time() - 7200, "it released its lease"
        )
        still(node, SECOND, THEIRS, written_s=time.time() - 5)
        node.store.fenced = {("node-2", "boot-9"): datetime.now(UTC).isoformat()}
        await node.take(node.there[SECOND])

    run(story())


def test_the_store_is_not_asked_for_facts_that_nobody_needs(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, OURS)
        await node.take(node.there[SECOND])
        assert "fences" not in node.store.calls

    run(story())


def test_a_store_that_does_not_answer_excuses_nobody(node: Node) -> None:
    async def silent(call: str) -> None:
        node.store.out_of_reach = call == "fences"

    async def story() -> None:
        still(node, SECOND, THEIRS)
        node.store.fenced = {("node-2", "boot-9"): datetime.now(UTC).isoformat()}
        node.store.during = silent
        assert (await node.refused(node.there[SECOND])).veto == "ext4-mmp"

    run(story())


def test_a_disk_that_cannot_be_read_is_a_veto_and_one_that_has_gone_leaves_no_usable_lease(node: Node) -> None:
    async def story() -> None:
        node.disks.fail(Does.MARKS, SECOND)
        denied = await node.refused(node.there[SECOND])
        assert denied.veto == "unreadable" and "sdb: its contents cannot be read (Input/output error)" in denied.reason
        node.disks.fail(Does.MARKS, SECOND, errno.ENXIO)
        denied = await node.refused(node.there[SECOND])
        assert not denied.veto and "has gone" in denied.reason and node.state(SECOND) is GuardState.FREE
        node.disks.first.clear()
        await node.take(node.there[SECOND])

    run(story())


def test_a_disk_that_does_not_answer_is_refused_in_time(node: Node) -> None:
    async def story() -> None:
        answers = node.disks.hang(Does.MARKS, SECOND)
        assert (await in_vain(node.refused(node.there[SECOND]), node.looked)).veto == "unreadable"
        answers.set()

    run(story())


def test_a_whole_disk_is_asked_for_all_its_parts_and_a_part_for_the_disk(node: Node) -> None:
    async def story() -> None:
        await node.hold(node.there[DISK])
        assert set(node.looked()) == {DISK, PART, PART2}
        await node.leases.releaser.release_unused()
        node.disks.done.clear()
        still(node, PART2, THEIRS)
        await node.hold(node.there[PART])
        assert set(node.looked()) == {DISK, PART}  # what stands on p2 says nothing of p1
        await node.leases.releaser.release_unused()
        assert "sda2: " in (await node.refused(node.there[DISK])).reason

    run(story())


def test_what_is_in_use_here_is_not_asked(node: Node) -> None:
    async def story() -> None:
        await node.hold(node.there[PART])
        node.count(PART, uses=2)
        node.disks.done.clear()
        moving(node, PART, OURS)
        await node.take(node.there[DISK], 2)
        assert PART not in node.looked() and DISK in node.looked()

    run(story())


def test_two_writers_at_once_are_both_asked_about(node: Node) -> None:
    """The kernel counts an open before its verdict: two that wait are no use."""

    async def story() -> None:
        still(node, SECOND, THEIRS)
        node.count(SECOND, uses=2)
        assert (await node.refused(node.there[SECOND])).veto == "ext4-mmp"

    run(story())


def test_what_was_in_use_before_enforcement_is_taken_whatever_stands_on_it(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        assert await node.leases.acquire_for_existing_use(node.there[SECOND], budget_s=LONG_S) is None
        assert node.looked() == []

    run(story())


def test_one_good_path_is_enough(node: Node) -> None:
    async def story() -> None:
        node.add(disk(DevNum(8, 48), "sdd", B))
        node.add(disk(MAP, "dm-0", B, below=(SECOND, DevNum(8, 48)), carrier=True))
        node.disks.fail(Does.MARKS, MAP)
        node.disks.fail(Does.MARKS, DevNum(8, 48))
        await node.take(node.there[MAP])
        assert node.looked() == [MAP, DevNum(8, 48), SECOND]

    run(story())


def test_a_volume_on_the_disk_is_another_medium(node: Node) -> None:
    async def story() -> None:
        node.add(disk(MAP, "dm-0", B, below=(SECOND,)))
        still(node, MAP, THEIRS)
        assert "dm-0: " in (await node.refused(node.there[SECOND])).reason
        assert set(node.looked()) <= {MAP, SECOND}

    run(story())


def test_two_callers_of_one_disk_are_serialized_and_are_both_refused(node: Node) -> None:
    async def story() -> None:
        still(node, SECOND, THEIRS)
        both = await asyncio.gather(*(node.refused(node.there[SECOND], i) for i in (1, 2)))
        assert [denied.veto for denied in both] == ["ext4-mmp", "ext4-mmp"]
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {} and A not in node.held()

    run(story())


def test_a_disk_that_is_deleted_during_its_grant_does_not_return_under_a_usable_lease(node: Node) -> None:
    async def delete(call: str) -> None:
        if call == "acquire":
            node.devices.classifier.forget(node.there.pop(SECOND).dev)

    async def story() -> None:
        disk, node.store.during = node.there[SECOND], delete
        await node.refused(disk)
        node.add(disk)
        assert node.store.ours() and node.state(SECOND) is GuardState.FREE

    run(story())


def test_a_disk_that_goes_while_its_mark_is_watched_has_not_passed(node: Node) -> None:
    def go_after_one_read() -> None:
        node.disks.fail(Does.MARKS, SECOND, errno.ENXIO)

    async def story() -> None:
        node.disks.write(SECOND, 0, mmp(OURS, written_s=time.time()))
        node.disks.first[Does.MARKS, SECOND] = go_after_one_read
        assert "has gone" in (await node.refused(node.there[SECOND])).reason

    run(story())
