# SPDX-License-Identifier: GPL-2.0-or-later
"""Callers that wait for the disk of the leases share the next look at it, and never an earlier one."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from lab_sanlock import JOIN_S, Disk, SanlockHosts
from test_sanlock_store import GEOMETRY, held, must_take, play, scribble

from enforcer.cluster.sanlock.area import BLOCK, COPIES
from enforcer.cluster.sanlock.store import SanlockStore
from enforcer.model.errors import StoreUnavailable

pytestmark = pytest.mark.thorough


class Looks:
    """Counts a store's looks at the disk, and can delay the answer of one."""

    def __init__(self, store: SanlockStore) -> None:
        self.count = 0
        self._store = store
        self._has_read, self._may_answer = threading.Event(), threading.Event()
        self._read = store._disk.read_if_quiet
        store._disk.read_if_quiet = self._counted

    def _counted(self) -> object:
        self.count += 1
        found = self._read()
        self._has_read.set()
        assert self._may_answer.wait(JOIN_S)
        return found

    @asynccontextmanager
    async def under_way(self) -> AsyncIterator[None]:
        """A look has read the disk, and keeps the turn until the end of the block."""
        first = asyncio.create_task(self._store.leases())
        assert await asyncio.to_thread(self._has_read.wait, JOIN_S)
        try:
            yield
            await asyncio.sleep(0.1)  # the callers of the block reach the queue
        finally:
            self._may_answer.set()
        assert await first == ()


def test_ten_callers_behind_a_look_share_the_next_one_and_see_what_was_written_before_they_asked(
    sanlock_hosts: SanlockHosts, tmp_path: Path
) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        looks = Looks(one)
        async with looks.under_way():
            await must_take(two, "wwn-a")
            callers = asyncio.gather(*(held(one) for _ in range(10)))
        assert await callers == 10 * [{("wwn-a", "node-2")}]
        assert looks.count == 2

        await must_take(two, "wwn-b")
        assert len(await held(one)) == 2, "a later caller gets a look of its own"

    play(sanlock_hosts, tmp_path, scenario)


def test_a_caller_behind_a_step_sees_that_step(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        async with Looks(one).under_way():
            callers = asyncio.gather(held(one), must_take(one, "wwn-a"), held(one))
        before, _, after = await callers
        assert (before, after) == (set(), {("wwn-a", "node-1")})

    play(sanlock_hosts, tmp_path, scenario)


def test_damage_since_the_last_look_reaches_each_caller(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        async with Looks(one).under_way():
            for copy in COPIES:
                scribble(disk, GEOMETRY.header_at(2, copy), bytes(BLOCK))
            callers = asyncio.gather(*(one.leases() for _ in range(3)), return_exceptions=True)
        assert all(isinstance(each, StoreUnavailable) and "is damaged" in str(each) for each in await callers)

    play(sanlock_hosts, tmp_path, scenario)
