# SPDX-License-Identifier: GPL-2.0-or-later
"""A partition may be put where the table on its disk has it. Anywhere else it needs the lease of the whole disk."""

from __future__ import annotations

import ctypes
import os
import struct
from dataclasses import replace

import pytest
from lab_court import Court, entry, refuses
from lab_node import A1, A2, DISK, MAP, PART, SECOND, A, B, Node, disk, multipath, run

from enforcer.kernel.abi import Op
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.intent import Effect, Verdict
from enforcer.storage.blkpg import BlkpgOperation
from enforcer.storage.dmtable import DmTable, DmTarget
from tools.rig.mapper import Linear

TABLE_HAS = (2048, 4096)  # start and size in sectors of the only partition
LONGER = (2048, 8192)
PIECE = DevNum(253, 11)


def blkpg(court: Court, change: int, number: int, start: int, size: int) -> Verdict:
    """The verdict on what this very process asks for, with its argument in memory as the kernel would read it."""
    wanted = ctypes.create_string_buffer(struct.pack("=qqi", start * 512, size * 512, number).ljust(152, b"\0"))
    argument = ctypes.create_string_buffer(struct.pack("=iii4xQ", change, 0, 152, ctypes.addressof(wanted)))
    asked = entry(Op.PARTITION, DISK, syscall_nr=16, arg=ctypes.addressof(argument), tid=os.getpid(), tgid=os.getpid())
    return court.judge(asked)[1]


@pytest.fixture
def table(court: Court) -> Court:
    court.node.disks.partition(DISK, *TABLE_HAS)
    return court


def test_a_partition_is_resized_as_the_table_has_it_whoever_uses_the_others(table: Court) -> None:
    table.node.store.hold(A2)
    verdict = blkpg(table, BlkpgOperation.RESIZE, 1, *TABLE_HAS)
    assert verdict.effect is Effect.PERMIT and not verdict.final and table.node.store.ours() == {}


def test_it_does_not_grow_beyond_that_while_another_node_uses_a_part(table: Court) -> None:
    table.node.store.hold(A2)
    verdict = blkpg(table, BlkpgOperation.RESIZE, 1, *LONGER)
    assert refuses(verdict) and verdict.reason.startswith("in use on node-2")
    assert "partition 1 would not be where the partition table on sda has it" in verdict.reason


def test_on_a_disk_that_nobody_else_uses_it_takes_the_whole_lease(table: Court) -> None:
    verdict = blkpg(table, BlkpgOperation.RESIZE, 1, *LONGER)
    assert verdict.effect is Effect.PERMIT and set(table.node.store.ours()) == {A}


def test_a_new_partition_is_judged_when_it_is_opened(table: Court) -> None:
    table.node.store.hold(A2)
    assert blkpg(table, BlkpgOperation.ADD, 7, 9000, 8).effect is Effect.PERMIT and table.node.store.ours() == {}


def test_a_lease_does_not_move_with_the_number_of_its_partition(table: Court) -> None:
    table.node.store.hold(A2)
    run(table.node.take(table.node.there[PART]))
    assert refuses(blkpg(table, BlkpgOperation.ADD, 1, 9000, 8))
    assert blkpg(table, BlkpgOperation.ADD, 1, *TABLE_HAS).effect is Effect.PERMIT


def test_to_take_a_partition_away_needs_no_lease(table: Court) -> None:
    table.node.store.hold(A2)
    assert blkpg(table, BlkpgOperation.DELETE, 2, 0, 0).effect is Effect.PERMIT and table.node.store.ours() == {}


@pytest.mark.parametrize("change", [0, 4])
def test_a_change_that_nobody_knows_needs_the_whole_disk(table: Court, change: int) -> None:
    table.node.store.hold(A2)
    assert refuses(blkpg(table, change, 1, *TABLE_HAS))


@pytest.mark.parametrize("address", [0, (1 << 64) - 8])
def test_an_argument_that_cannot_be_read_needs_the_whole_disk(table: Court, address: int) -> None:
    table.node.store.hold(A2)
    asked = entry(Op.PARTITION, DISK, syscall_nr=16, arg=address, tid=os.getpid(), tgid=os.getpid())
    verdict = table.judge(asked)[1]
    assert refuses(verdict) and "cannot determine what happens to which partition" in verdict.reason


@pytest.mark.parametrize(("place", "stays"), [(TABLE_HAS, False), (LONGER, True), ((2048, 2048), False)])
def test_the_whole_lease_stays_while_a_part_in_use_lies_elsewhere(
    node: Node, place: tuple[int, int], stays: bool
) -> None:
    def lies(start: int, size: int) -> None:
        for name, value in {"partition": 1, "start": start, "size": size}.items():
            (node.sysfs / f"sys/dev/block/{PART}" / name).write_text(f"{value}\n")

    async def scenario() -> None:
        node.disks.partition(DISK, *TABLE_HAS)
        lies(*TABLE_HAS)
        await node.take(node.there[PART], 1)
        node.count(PART, uses=1)
        await node.take(node.there[DISK], 2)
        lies(*place)
        node.leases.acquirer.end_permit(1)
        node.leases.acquirer.end_permit(2)
        await node.leases.releaser.release_unused()
        assert set(node.store.ours()) == ({A, A1} if stays else {A1})
        lies(*TABLE_HAS)  # partx --update
        node.pass_s(6)
        await node.leases.releaser.release_unused()
        assert set(node.store.ours()) == {A1}

    run(scenario())


@pytest.mark.parametrize(("place", "permitted"), [(TABLE_HAS, True), (LONGER, False)])
@pytest.mark.parametrize("in_use", [True, False])  # the kernel may put the table to use when it is
def test_a_piece_of_a_multipath_map_stays_where_the_table_has_it(
    table: Court, in_use: bool, place: tuple[int, int], permitted: bool
) -> None:
    node = table.node
    multipath(node)
    node.add(disk(PIECE, "dm-11", ResourceId(B.lun, ("p1",)), below=(MAP, SECOND), size_bytes=1))
    (node.sysfs / f"sys/dev/block/{PIECE}/dm").mkdir()
    (node.sysfs / f"sys/dev/block/{PIECE}/dm/uuid").write_text("part1-mpath-3600\n")
    node.disks.mapper.linear[PIECE] = Linear(*TABLE_HAS)
    node.disks.partition(MAP, *TABLE_HAS)
    node.map_of_table = PIECE
    node.count(PIECE, uses=int(in_use))
    targets = (DmTarget(0, place[1], "linear", f"{MAP} {place[0]}".encode()),)
    table.table = DmTable("mpatha1", "part1-mpath-3600", None, targets)
    _, verdict = table.judge(replace(entry(Op.FILE_IOCTL, None, syscall_nr=16)))
    assert (verdict.effect is Effect.PERMIT, verdict.carrier) == (permitted, permitted), verdict
    assert permitted or "dm-11 would not be where the partition table on dm-9 has it" in verdict.reason
    assert permitted or verdict.remedy.endswith("then run kpartx -u /dev/dm-9")


@pytest.mark.parametrize(
    ("leased", "place", "permitted"), [(False, LONGER, True), (True, TABLE_HAS, True), (True, LONGER, False)]
)
@pytest.mark.parametrize("known", [True, False])
def test_a_new_piece_does_not_inherit_a_lease_that_is_for_other_sectors(
    table: Court, known: bool, leased: bool, place: tuple[int, int], permitted: bool
) -> None:
    """Before its first table, device-mapper knows it and sysfs does not. Whoever opens it is judged, if nobody was."""
    node = table.node
    multipath(node)
    node.disks.partition(MAP, *TABLE_HAS)
    node.map_of_table = PIECE if known else None
    if leased:
        run(node.take(disk(PIECE, "dm-11", ResourceId(B.lun, ("p1",)), below=(MAP,))))
    targets = (DmTarget(0, place[1], "linear", f"{MAP} {place[0]}".encode()),)
    table.table = DmTable("mpatha1", "part1-mpath-3600", None, targets)
    _, verdict = table.judge(replace(entry(Op.FILE_IOCTL, None, syscall_nr=16)))
    assert (verdict.effect is Effect.PERMIT, verdict.carrier) == (permitted, permitted), verdict


def test_a_partition_that_has_grown_is_used_and_one_that_has_shrunk_names_its_command(node: Node) -> None:
    async def scenario() -> None:
        for name, value in {"partition": 1, "start": 2048, "size": 4096}.items():
            (node.sysfs / f"sys/dev/block/{PART}" / name).write_text(f"{value}\n")
        node.disks.partition(DISK, 2048, 2048)
        denied = await node.refused(node.there[PART])
        assert denied.remedy.endswith("then run partx --update /dev/sda")
        node.disks.partition(DISK, *LONGER)
        await node.take(node.there[PART], 2)

    run(scenario())
