# SPDX-License-Identifier: GPL-2.0-or-later
"""What a LUN that was out of our hands has in its caches is gone before it may be used, or it may not be used."""

from __future__ import annotations

import asyncio
import errno
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from lab_node import A1, A2, DISK, MAP, ME, OTHER, PART, PART2, PATH2, SAN, SECOND, A, B, Node, disk, multipath, run
from lab_waiting import LONG_S, in_vain, until

from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.policy.rules import Match, Policy, Rule, RuleMode
from tools.rig.disks import Does
from tools.rig.mapper import Linear

BUSY = OSError(errno.EBUSY, "busy")


def rewrite(node: Node, *devs: DevNum) -> None:
    """Another node has changed the partition table, or at least its signature."""
    for dev in devs:
        node.disks.write(dev, 440, b"new!")


def rereads(node: Node) -> list[DevNum]:
    return [dev for what, dev in node.disks.done if what is Does.REREAD]


def place(node: Node, part: DevNum, start: int, size: int) -> None:
    """Where the kernel has the first partition of a disk, in sectors."""
    for name, value in {"partition": 1, "start": start, "size": size}.items():
        (node.sysfs / f"sys/dev/block/{part}" / name).write_text(f"{value}\n")


def test_caches_of_the_whole_stack_go_upper_ones_first(node: Node) -> None:
    async def scenario() -> None:
        await node.take(node.there[PART])
        assert [dev for dev, _ in node.dropped] == [PART2, PART, DISK]
        await node.take(node.there[PART], 2)
        assert len(node.dropped) == 3  # nobody else could write meanwhile

    run(scenario())


def test_caches_that_stay_deny_again_and_again(node: Node) -> None:
    async def scenario() -> None:
        node.disks.fail(Does.DROP, SECOND, BUSY)
        for attempt in (1, 2, 3):
            denied = await node.refused(node.there[SECOND], attempt)
            assert denied.status is LeaseStatus.UNKNOWN and "sdb" in denied.reason
            assert len(node.dropped) == attempt and node.state(SECOND) is GuardState.FREE
        node.disks.first.clear()
        await node.take(node.there[SECOND], 4)
        assert len(node.dropped) == 4 and node.state(SECOND) is GuardState.LIVE

    run(scenario())


def test_a_refusal_for_its_caches_is_no_permit(node: Node) -> None:
    async def scenario() -> None:
        node.disks.fail(Does.DROP, SECOND, BUSY)
        await node.refused(node.there[SECOND])
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_a_device_that_is_gone_has_no_caches(node: Node) -> None:
    async def scenario() -> None:
        node.disks.fail(Does.DROP, SECOND, FileNotFoundError(errno.ENOENT, "gone"))
        await node.take(node.there[SECOND])
        assert node.state(SECOND) is GuardState.LIVE

    run(scenario())


def test_caches_stay_only_where_a_lease_of_ours_has_kept_the_others_out(node: Node) -> None:
    """How many have it open says nothing: those who wait for this very lease are counted too."""

    async def scenario() -> None:
        await node.take(node.there[PART2])
        node.dropped.clear()
        node.count(PART, uses=2)
        node.count(PART2, uses=1)
        await node.take(node.there[PART])
        assert [dev for dev, _ in node.dropped] == [PART, DISK]

    run(scenario())


def test_a_volume_in_use_over_two_luns_stays_cached_when_a_part_beside_it_is_leased(node: Node) -> None:
    """Both its leases are here, so nobody else has written to it."""
    volume = node.add(disk(DevNum(253, 0), "dm-0", A2, B, below=(PART2, DISK, SECOND)))

    async def scenario() -> None:
        await node.take(volume)
        node.count(volume.dev, uses=1)
        node.dropped.clear()
        await node.take(node.there[PART], request=2)
        dropped = {dev for dev, _ in node.dropped}
        assert PART in dropped and not {volume.dev, PART2} & dropped

    run(scenario())


def test_a_partition_table_that_another_node_changed_is_read_again(node: Node) -> None:
    async def scenario() -> None:
        await node.leases.partitions.read_unknown()
        rewrite(node, DISK)
        await node.take(node.there[PART])
        assert rereads(node) == [DISK] and node.state(PART) is GuardState.LIVE
        await node.take(node.there[SECOND], 2)
        assert rereads(node) == [DISK]

    run(scenario())


def test_the_marks_are_those_at_the_place_that_the_new_table_gives(node: Node) -> None:
    """A partition keeps its number when its place changes. What stood at the old place says nothing."""

    async def scenario() -> None:
        await node.leases.partitions.read_unknown()
        rewrite(node, DISK)
        await node.take(node.there[PART])
        done = node.disks.done
        assert (Does.MARKS, PART) in done[done.index((Does.REREAD, DISK)) :]

    run(scenario())


class Visits(ThreadPoolExecutor):
    """Counts what the loop hands over to a thread."""

    count = 0

    def submit(self, *work: Any, **more: Any) -> Any:
        self.count += 1
        return super().submit(*work, **more)


def test_caches_table_and_marks_cost_one_visit_to_the_disk(node: Node) -> None:
    """Each hand-over to a thread lasts about as long as a call to the lease store."""
    visits = Visits()

    async def scenario() -> None:
        asyncio.get_running_loop().set_default_executor(visits)
        await node.take(node.there[SECOND])

    run(scenario())
    assert visits.count == 1
    assert [what for what, dev in node.disks.done if dev == SECOND] == [Does.DROP, Does.MARKS, Does.TABLE]


@pytest.mark.parametrize(("on_disk", "granted"), [((2048, 64), True), ((4096, 64), False)])
def test_a_changed_table_that_the_kernel_does_not_read_again_is_compared_part_by_part(
    node: Node, on_disk: tuple[int, int], granted: bool
) -> None:
    """A part of the disk is mounted, or a map has claimed it: what somebody did to the other parts is no harm."""
    place(node, PART, 2048, 64)

    async def scenario() -> None:
        await node.leases.partitions.read_unknown()
        node.disks.partition(DISK, *on_disk)
        node.disks.fail(Does.REREAD, DISK, errno.EBUSY)
        outcome = await node.leases.acquire(node.there[PART], 1, {}, budget_s=LONG_S)
        assert rereads(node) == [DISK]
        if granted:
            assert node.state(PART) is GuardState.LIVE
        else:
            assert isinstance(outcome, Denied) and "partition table on sda" in outcome.reason
            assert node.state(PART) is GuardState.FREE

    run(scenario())


@pytest.mark.parametrize(("kind", "lists"), [(0x83, 1), (0x05, 2), (0x82, 2)])
def test_a_table_that_has_not_changed_is_not_listed_again(node: Node, kind: int, lists: int) -> None:
    """Unless some of it lies elsewhere on the disk, as that of an extended partition does."""
    place(node, PART, 2048, 64)
    node.disks.partition(DISK, 2048, 64, kind=kind)

    async def scenario() -> None:
        for request in (1, 2):
            node.store.turns = {A.lun: (OTHER.node, request)}
            await node.take(node.there[PART], request)
            node.leases.acquirer.end_permit(request)
            await node.leases.releaser.release_unused()
        assert node.disks.times(Does.LIST, DISK) == lists
        node.disks.partition(DISK, 4096, 64, kind=kind)
        assert "partition table on sda" in (await node.refused(node.there[PART], 3)).reason

    run(scenario())


def test_the_table_of_a_multipath_lun_is_read_through_its_map(node: Node) -> None:
    """A path may be a standby or dead, and says nothing of the LUN."""

    async def scenario() -> None:
        multipath(node)
        node.disks.fail(Does.DROP, PATH2, OSError(errno.EIO, "a failed path"))
        node.carriers = {SECOND, PATH2}
        await node.leases.partitions.read_unknown()
        rewrite(node, SECOND, PATH2)
        await node.take(node.there[MAP])
        assert rereads(node) == []

    run(scenario())


def test_a_piece_of_a_map_is_compared_as_a_partition_is(node: Node) -> None:
    piece = DevNum(253, 11)

    async def scenario() -> None:
        multipath(node)
        node.add(disk(piece, "dm-11", ResourceId(B.lun, ("p1",)), below=(MAP, SECOND, PATH2), size_bytes=1))
        (node.sysfs / f"sys/dev/block/{piece}/dm").mkdir()
        (node.sysfs / f"sys/dev/block/{piece}/dm/uuid").write_text("part1-mpath-3600\n")
        node.disks.mapper.linear[piece] = Linear(2048, 64)
        node.disks.partition(MAP, 9999, 1)
        denied = await node.refused(node.there[piece])
        assert "dm-11 is not where the partition table on dm-9 has it" in denied.reason

    run(scenario())


def test_a_late_grant_is_stale(node: Node) -> None:
    async def scenario() -> None:
        node.store.hold(B, ME)
        await node.leases.comparison.refresh()
        node.store.calls.clear()
        await node.take(node.there[SECOND])
        assert [dev for dev, _ in node.dropped] == [SECOND]

    run(scenario())


def test_a_grant_of_the_one_before_us_is_stale(node: Node) -> None:
    """It may have died between its grant and the dropping of its caches (stores/interface.py on fresh grants)."""

    async def scenario() -> None:
        node.store.hold(B, ME)
        await node.leases.adopt_with_facts()
        await node.take(node.there[SECOND])
        assert [dev for dev, _ in node.dropped] == [SECOND]

    run(scenario())


def test_a_stale_lease_is_not_live_for_the_guard_by_somebody_elses_grant(node: Node) -> None:
    """With the daemon dead the guard decides alone: LIVE must not stand over caches that are still there."""

    async def scenario() -> None:
        node.disks.fail(Does.DROP, SECOND, BUSY)
        await node.refused(node.there[SECOND])
        await node.take(node.there[PART], 2)
        assert node.state(SECOND) is not GuardState.LIVE

    run(scenario())


def test_what_another_node_had_is_forgotten_even_if_nobody_saw_it_there(node: Node) -> None:
    """A reader has no lease and asks nobody: it must not see yesterday's blocks for ever."""

    async def scenario() -> None:
        node.store.turns = {B.lun: (OTHER.node, 7), A.lun: (ME.node, 8)}
        await node.leases.comparison.refresh()
        await until(lambda: node.dropped)
        assert [dev for dev, _ in node.dropped] == [SECOND]
        await node.leases.comparison.refresh()
        await asyncio.sleep(0.05)
        assert len(node.dropped) == 1, "once for each grant"
        node.store.turns[B.lun] = (OTHER.node, 9)
        await node.leases.comparison.refresh()
        await until(lambda: len(node.dropped) == 2)

    run(scenario())


def test_what_another_node_releases_is_forgotten(node: Node) -> None:
    async def scenario() -> None:
        node.store.hold(B)
        await node.leases.comparison.refresh()
        assert node.dropped == []
        node.store.records.clear()
        await node.leases.comparison.refresh()
        await until(lambda: node.dropped)
        assert [dev for dev, _ in node.dropped] == [SECOND]

    run(scenario())


@pytest.mark.parametrize("readers", [0, 1])
def test_an_unguarded_partition_beside_a_released_one_is_opened_only_for_a_reader(node: Node, readers: int) -> None:
    async def scenario() -> None:
        node.store.hold(A2)
        await node.leases.comparison.refresh()
        node.store.records.clear()
        await node.leases.comparison.refresh()
        await until(lambda: not node.leases.comparison._invalidator._dropping)

    off = Rule("off", SAN.on, RuleMode.OFF, Match(device=(str(A1),)))
    node.policy = Policy(rules=(off, SAN), generation=8)
    node.devices.scanner.classify(PART)
    node.openers[PART] = readers
    run(scenario())
    assert (node.disks.times(Does.DROP, PART), node.disks.times(Does.DROP, PART2)) == (readers, 1)


def test_a_disk_that_answers_too_late_is_reported_as_such(node: Node) -> None:
    async def scenario() -> None:
        answers = node.disks.hang(Does.TABLE, SECOND)
        denied = await in_vain(node.refused(node.there[SECOND]), lambda: node.disks.times(Does.TABLE, SECOND))
        assert denied.reason == "the partition table of sdb cannot be read: sdb has not answered in time"
        answers.set()

    run(scenario())


@pytest.mark.parametrize(("start", "granted"), [(2048, True), (4096, False)])
def test_the_partitions_of_a_path_that_is_down_are_compared_through_another(node, start, granted):
    other = node.add(disk(DevNum(8, 64), "sde", A))
    part = node.add(disk(DevNum(8, 65), "sde1", *node.there[PART].resources, below=(other.dev,)))
    place(node, PART, 2048, 64)
    place(node, part.dev, start, 64)
    node.disks.partition(DISK, 2048, 64)
    node.disks.fail(Does.TABLE, other.dev, errno.ENXIO)
    outcome = run(node.leases.acquire(node.there[PART], 1, {}, budget_s=LONG_S))
    assert (node.state(part.dev) is GuardState.LIVE) is granted
    assert granted or "sde1 is not where the partition table on sda has it" in outcome.reason
