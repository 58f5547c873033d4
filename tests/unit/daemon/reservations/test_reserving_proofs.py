# SPDX-License-Identifier: GPL-2.0-or-later
"""Histories that tools/model has found, in which the end of an old holder's writes only seems to be proven."""

from __future__ import annotations

import pytest
from lab_reserving import Machine, World, story


def forgets_after(world: World, command: str, holder: Machine) -> None:
    """Between this command and the next read, the array forgets, and takes a write of the old holder."""

    def forget() -> None:
        world.array.forget()
        assert holder.links[0].write("old", lies=True)

    world.array.first[command] = lambda: world.array.first.update(read=forget)


@pytest.mark.parametrize("by", ["disk", "map"])
@story
async def test_a_reset_proves_nothing_once_the_array_has_forgotten(world: World, by: str) -> None:
    holder, taker = world.node("node-1", by), world.node("node-2", by)
    assert await holder.mount() == ""
    holder.pauses()
    world.array.forget()
    forgets_after(world, "reset", holder)
    assert await taker.mount() == ""
    assert world.array.written == ["old"]


@story
async def test_an_abort_on_nvme_proves_nothing_once_the_array_has_forgotten(world: World) -> None:
    holder, taker = world.node("node-1", "nvme"), world.node("node-2", "nvme")
    assert await holder.mount() == ""
    holder.pauses()
    forgets_after(world, "abort", holder)
    assert "enforcer fence confirm node-1" in await taker.mount()
