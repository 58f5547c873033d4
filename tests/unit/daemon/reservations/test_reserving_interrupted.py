# SPDX-License-Identifier: GPL-2.0-or-later
"""A controller drops during a command. Linux then gives EINTR, or EAGAIN for any ioctl while no controller is live."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import itertools
import os

import pytest
from lab_reserving import LUN, World, story
from lab_waiting import pass_until

from enforcer.model import request_clock
from enforcer.storage.commands import nvme
from enforcer.storage.commands.transient_errors import StorageNotReady
from enforcer.storage.commands.write_protection import is_protected
from enforcer.storage.marks import medium
from enforcer.storage.marks.reservation import PersistentReserveIn

DROPS = [(errno.EINTR, False), (errno.EINTR, True), (errno.EAGAIN, False)]


def drop(link, hits, number, *, executed=False):
    """Fail the first ioctl that ``hits``. Return the list in which it is noted."""
    plain, dropped = link.ioctl, []

    def ioctl(request, argument):
        if dropped or not hits(request, argument):
            return plain(request, argument)
        dropped.append(request)
        if executed:
            plain(request, argument)
        raise OSError(number, os.strerror(number))

    link.ioctl = ioctl
    return dropped


def evicts(node):
    """Recognise the command that preempts this node's key."""
    key = node.reservations.member(LUN.lun).entry.key

    def hits(request, command):
        if request == 0x2285:
            is_abort = ctypes.string_at(command.cmdp, 2) == b"\x5f\x05"
            return is_abort and ctypes.string_at(command.dxferp, 16)[8:] == key.to_bytes(8, "big")
        is_acquire = request == nvme.IOCTL_IO and command.opcode == 0x11
        return is_acquire and ctypes.string_at(command.addr, 16)[8:] == key.to_bytes(8, "little")

    return hits


def repeatable_call(nth, number, holder):
    """Recognise the nth ioctl that can fail so, and may be repeated then. The id is known without a command."""
    counter, is_eviction = itertools.count(), evicts(holder) if holder else lambda *_: False

    def hits(request, command):
        spared = number == errno.EINTR and (request == nvme.IOCTL_ID or is_eviction(request, command))
        return not spared and next(counter) == nth

    return hits


async def mount(node):
    """Mount, and let the pauses between its tries pass at once."""
    with request_clock.running(300):
        task = asyncio.ensure_future(node.mount())
    await pass_until(task.done, 0.1)
    return task.result()


async def lost_holder(world, by):
    one = world.node("node-1", by)
    assert await one.mount() == ""
    one.pauses()
    return one


@pytest.mark.parametrize("takeover", [False, True])
@pytest.mark.parametrize(("number", "executed"), DROPS)
@story
async def test_a_mount_is_reserved_whichever_repeatable_command_meets_the_drop(tmp_path, takeover, number, executed):
    for nth in itertools.count():
        world = World(tmp_path / str(nth))
        one = await lost_holder(world, "nvme") if takeover else None
        two = world.node("node-2", "nvme")
        dropped = drop(two.links[0], repeatable_call(nth, number, one), number, executed=executed)
        assert await mount(two) == "", nth
        assert world.holders() == {"node-2": "reservation"} and world.array.holder == "node-2", nth
        assert two.writes() == [True] and (one is None or one.writes() == [False])
        if not dropped:
            break
    assert nth > 8


@story
async def test_an_interrupted_eviction_that_was_executed_frees_no_lease(world):
    one, two = await lost_holder(world, "nvme"), world.node("node-2", "nvme")
    is_eviction = evicts(one)
    again = drop(two.links[0], lambda *call: "node-1" not in world.array.keys and is_eviction(*call), errno.EIO)
    drop(two.links[0], is_eviction, errno.EINTR, executed=True)
    assert "its answer is lost" in await mount(two)
    assert "no abort has shown that the writes of node-1 have ended" in await mount(two)
    assert not again and world.roles()["node-1"] == "barred" and list(world.holders()) == ["node-1"]


@pytest.mark.parametrize(("by", "executed"), [("nvme", False), ("disk", False), ("disk", True)])
@story
async def test_an_interrupted_eviction_is_counted_and_the_next_mount_brings_its_own_proof(world, by, executed):
    one, two = await lost_holder(world, by), world.node("node-2", by)
    assert one.links[0].write("late", lies=True)
    drop(two.links[0], evicts(one), errno.EINTR, executed=executed)
    assert "its answer is lost" in await mount(two)
    assert [each.aborts for each in world.members[LUN.lun] if each.node == "node-1"] == [1]
    assert await mount(two) == "" and not world.array.inside and one.writes() == [False]
    assert ("reset" in world.array.changes()) == (by == "disk")


@pytest.mark.parametrize("number", [errno.EINTR, errno.EAGAIN])
@story
async def test_a_scsi_command_that_reads_is_repeated_too(world, number):
    one = world.node("node-1")
    dropped = drop(one.links[0], lambda request, _: request == 0x2285, number)
    assert await mount(one) == "" and dropped and world.holders() == {"node-1": "reservation"}


def test_other_questions_to_a_namespace_without_a_live_controller_may_be_asked_again(world):
    one = world.node("node-1", "nvme")
    drop(one.links[0], lambda *_: True, errno.EAGAIN)
    with pytest.raises(StorageNotReady), medium.open_medium(one.disks, one.top) as disk:
        disk.reserve_in(PersistentReserveIn.READ_KEYS)
    drop(one.links[0], lambda *_: True, errno.EAGAIN)
    with pytest.raises(StorageNotReady):
        is_protected(one.disks, one.top)
