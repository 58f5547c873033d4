# SPDX-License-Identifier: GPL-2.0-or-later
"""Callers that wait for the disk of the leases share the next look at it, and never an earlier one.

Their changes share a step, and each is judged by itself.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from lab_sanlock import JOIN_S, Disk, SanlockHosts
from test_sanlock_store import GEOMETRY, held, must_take, play, scribble, take

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import METADATA, child_resource
from enforcer.model.lease import Claim, Denied, Granted, LeaseStatus
from enforcer.stores.sanlock import area
from enforcer.stores.sanlock.area import BLOCK, COPIES
from enforcer.stores.sanlock.store import SanlockStore
from enforcer.util.errors import LeaseLost, StoreUnavailable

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


def test_ten_callers_behind_a_read_share_the_next_one_and_see_what_was_written_before_they_asked(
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


def test_damage_since_the_last_read_reaches_each_caller(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        async with Looks(one).under_way():
            for copy in COPIES:
                scribble(disk, GEOMETRY.header_at(2, copy), bytes(BLOCK))
            callers = asyncio.gather(*(one.leases() for _ in range(3)), return_exceptions=True)
        assert all(isinstance(each, StoreUnavailable) and "is damaged" in str(each) for each in await callers)

    play(sanlock_hosts, tmp_path, scenario)


async def together(store: SanlockStore, *calls: Awaitable[Any]) -> list[Any]:
    """Let all calls wait for their turn before the first has it. An error is the answer of its call."""
    async with store._queue._lock:
        answers = asyncio.gather(*calls, return_exceptions=True)
        async with asyncio.timeout(JOIN_S):
            while len(store._queue._waiting) < len(calls):  # noqa: ASYNC110 - no event tells of it
                await asyncio.sleep(0.01)
    return await answers


def release(store: SanlockStore, name: str, token: int) -> Awaitable[None]:
    return store.release(frozenset({ResourceId(name)}), token)


def test_changes_of_different_luns_share_a_step_and_each_gets_its_own_answer(
    sanlock_hosts: SanlockHosts, tmp_path: Path
) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        old = await must_take(one, "old")
        theirs = await must_take(two, "theirs")
        names = [f"wwn-{number}" for number in range(20)]
        others = take(one, "theirs"), release(one, "old", old.token), release(one, "never", old.token)
        refused, released, lost, *granted = await together(one, *others, *(take(one, name) for name in names))
        assert isinstance(refused, Denied) and refused.status is not LeaseStatus.UNKNOWN
        assert released is None and isinstance(lost, LeaseLost)
        assert {each.token for each in granted} == {theirs.token + 1}
        assert [[str(lease.resource) for lease in each.leases] for each in granted] == [[name] for name in names]
        assert len({each.lease.use for each in await two.leases()}) == 1 + len(names)
        await release(one, names.pop(), theirs.token + 1)
        assert await held(two) == {("theirs", "node-2"), *((name, "node-1") for name in names)}

    play(sanlock_hosts, tmp_path, scenario)


def test_two_grants_of_one_lease_never_have_one_token(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        read = one.acquire(frozenset({Claim(ResourceId("a"), Mode.PR)}), {}, budget_s=JOIN_S)
        _, reader, writer = await together(one, take(one, "first"), read, take(one, "a"))
        assert reader.token < writer.token
        with pytest.raises(LeaseLost):
            await release(one, "a", reader.token)
        assert ("a", "node-1") in await held(two)

    play(sanlock_hosts, tmp_path, scenario)


@pytest.mark.parametrize("order", [1, -1])
def test_a_set_that_does_not_fit_refuses_no_other(sanlock_hosts: SanlockHosts, tmp_path: Path, order: int) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        large = one.acquire(frozenset(Claim(ResourceId(f"lun-{n}")) for n in range(600)), {}, budget_s=JOIN_S)
        refused, granted = (await together(one, *[large, take(one, "a")][::order]))[::order]
        assert "do not fit" in refused.reason and isinstance(granted, Granted)
        assert await held(two) == {("a", "node-1")}

    play(sanlock_hosts, tmp_path, scenario)


def test_a_change_whose_time_ends_before_the_write_is_not_written_and_refuses_no_other(
    sanlock_hosts: SanlockHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        write, late_s = one._area.write, time.monotonic() + 1.5

        def slow(*arguments: Any, end_s: float) -> None:
            time.sleep(max(0, late_s - time.monotonic()))
            write(*arguments, end_s=end_s)

        monkeypatch.setattr(one._area, "write", slow)
        answers = await together(one, take(one, "a"), take(one, "late", budget_s=1), take(one, "b"))
        assert [*map(type, answers)] == [Granted, Denied, Granted]
        assert await held(two) == {("a", "node-1"), ("b", "node-1")}

    play(sanlock_hosts, tmp_path, scenario)


def test_a_shared_write_that_fails_grants_nothing_and_what_it_left_gets_a_new_token(
    sanlock_hosts: SanlockHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        write = area.RecordArea.write

        def unconfirmed(*arguments: Any, end_s: float) -> None:
            monkeypatch.undo()
            write(*arguments, end_s=end_s)
            raise StoreUnavailable("the path has failed")

        monkeypatch.setattr(area.RecordArea, "write", unconfirmed)
        answers = await together(one, take(one, "a"), take(one, "b"))
        assert [(each.status, each.reason) for each in answers] == 2 * [(LeaseStatus.UNKNOWN, "the path has failed")]
        (left,) = await two.leases("b")
        again = await must_take(one, "b")
        assert again.fresh and again.token > left.lease.token

    play(sanlock_hosts, tmp_path, scenario)


def test_the_leases_of_an_lvm_command_share_their_token_with_no_other_grant(
    sanlock_hosts: SanlockHosts, tmp_path: Path
) -> None:
    """The disks of all metadata leases with one token keep each of them, and other nodes wait for that."""

    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        commands = (
            one.acquire(frozenset({Claim(child_resource(ResourceId(x), METADATA))}), {}, budget_s=JOIN_S) for x in "ab"
        )
        first, second, *mounts = await together(one, *commands, take(one, "c"), take(one, "d"))
        assert first.token < second.token < mounts[0].token == mounts[1].token

    play(sanlock_hosts, tmp_path, scenario)


def test_a_grant_keeps_no_place_of_an_earlier_step(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        read = one.acquire(frozenset({Claim(ResourceId("a"), Mode.PR)}), {}, budget_s=JOIN_S)
        _, before = await together(one, take(one, "first"), read)
        (lease,) = before.leases
        anew = one.acquire(frozenset({Claim(lease.resource)}), lease.facts, budget_s=JOIN_S)
        again, other = await together(one, anew, take(one, "b"))
        assert again.token == other.token and again.leases[0].use != other.leases[0].use

    play(sanlock_hosts, tmp_path, scenario)


def test_a_change_shares_no_step_that_began_before_it(sanlock_hosts: SanlockHosts, tmp_path: Path) -> None:
    """That step has read the disk and the hosts before the caller asked, and sanlock may have ended since."""

    async def scenario(disk: Disk, one: SanlockStore, two: SanlockStore) -> None:
        has_read, may_answer, read = threading.Event(), threading.Event(), one._disk.read

        def slow_read() -> object:
            found = read()
            has_read.set()
            assert may_answer.wait(JOIN_S)
            return found

        one._disk.read = slow_read
        first = asyncio.create_task(must_take(one, "wwn-a"))
        assert await asyncio.to_thread(has_read.wait, JOIN_S)
        second = asyncio.create_task(must_take(one, "wwn-b"))
        async with asyncio.timeout(JOIN_S):
            while len(one._queue._waiting) < 2:  # noqa: ASYNC110 - no event tells of it
                await asyncio.sleep(0.01)
        may_answer.set()
        assert (await first).token < (await second).token

    play(sanlock_hosts, tmp_path, scenario)
