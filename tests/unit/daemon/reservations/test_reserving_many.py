# SPDX-License-Identifier: GPL-2.0-or-later
"""A node evicts another from many LUNs at once. Its adapter resets only one of them at a time."""

from __future__ import annotations

from lab_reserving import story
from lab_waiting import in_vain

from enforcer.storage.reservations.commands import ScsiPort

OTHERS = 11


def busy_adapter(monkeypatch, refuses):
    """Refuse a reset as the kernel does during another, while ``refuses(count of tries)`` holds."""
    tries, plain = [], ScsiPort.reset

    def reset(port):
        tries.append(port)
        if refuses(len(tries)):
            raise BlockingIOError
        plain(port)

    monkeypatch.setattr(ScsiPort, "reset", reset)
    return tries


async def take_over(world):
    world.array.lio = True
    holder, taker = world.node("node-1"), world.node("node-2", eviction="reset")
    assert await holder.mount() == ""
    assert holder.links[0].write("old", lies=True)
    holder.pauses()
    return taker


@story
async def test_the_last_of_twelve_resets_waits_for_all_others(world, monkeypatch):
    taker = await take_over(world)
    busy_adapter(monkeypatch, lambda tries: tries <= OTHERS)
    monkeypatch.setattr("enforcer.storage.commands.transient_errors._FIRST_PAUSE_S", 0)
    assert await taker.mount() == ""
    assert world.array.written == ["old"] and world.holders() == {"node-2": "reservation"}


@story
async def test_an_adapter_that_stays_busy_frees_no_lease_until_a_later_reset_works(world, monkeypatch):
    monkeypatch.setattr("enforcer.daemon.reservations.membership.WAIT_S", 0)
    taker, busy = await take_over(world), [True]
    tries = busy_adapter(monkeypatch, lambda _: busy)
    assert "not evicted" in await in_vain(taker.mount(), lambda: tries)
    assert world.holders() == {"node-1": "reservation"}
    busy.clear()
    await taker.answered()
    assert await taker.mount() == "" and world.array.written == ["old"]
