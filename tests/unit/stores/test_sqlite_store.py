# SPDX-License-Identifier: GPL-2.0-or-later
"""The embedded store: one node only, and every trouble with its file has a sentence and a remedy."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_asking import Node, play
from lab_waiting import LONG_S

from enforcer.cluster.view import NoCluster, Quorum, UseQuery
from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.stores.sqlite import SqliteStore
from enforcer.util.errors import StoreFull, StoreUnavailable


class Alone:
    """Boots the one node again and again on one file; another node sees the LUN ``san``."""

    def __init__(self, where: Path) -> None:
        self.where = where
        self.nodes: list[Node] = []

    async def boot(self, name: str) -> Node:
        holder = Holder(name, f"boot-of-{name}", "s1")
        node = Node(holder, SqliteStore(holder, self.where))
        await node.store.open()
        self.nodes.append(node)
        return node

    async def close(self) -> None:
        for node in self.nodes:
            await node.store.close()


@pytest.fixture
def alone(tmp_path: Path) -> Alone:
    return Alone(tmp_path / "leases.db")


async def must_not_know(node: Node, *names: str, budget_s: float = 2.0) -> Denied:
    answer = await node.take(*names, budget_s=budget_s)
    assert isinstance(answer, Denied)
    assert answer.status is LeaseStatus.UNKNOWN
    return answer


def test_a_task_that_is_cancelled_while_the_answer_comes_ends(alone: Alone) -> None:
    """Or the daemon would wait for ever for its own loops."""

    async def scenario(c: Alone) -> None:
        node = await c.boot("node-1")
        asking = asyncio.create_task(node.store.nodes())
        await asyncio.sleep(0)
        node.store._thread.submit(int).result()  # the answer is there, and the loop has not heard of it yet
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking

    play(alone, scenario)


def test_leases_and_the_token_counter_survive_a_restart(alone: Alone) -> None:
    async def scenario(c: Alone) -> None:
        first = await c.boot("node-1")
        granted = await first.must_take("a")
        await first.store.close()
        second = await c.boot("node-1")
        assert [lease.token for lease in await second.store.adopt()] == [granted.token]
        assert (await second.must_take("b")).token > granted.token
        c.where.unlink()
        third = await c.boot("node-1")
        assert (await third.must_take("a")).token >= granted.token, "a new file begins at the time of day"

    play(alone, scenario)


@pytest.mark.parametrize(
    ("prepare", "said"),
    [
        (lambda path: path.write_bytes(b"no database at all" * 99), "is not a database"),
        (lambda path: path.symlink_to("/dev/null"), "cannot be opened"),
        (lambda path: path.mkdir(), "cannot be opened"),
        (lambda path: sqlite3.connect(path).execute("pragma user_version = 99"), "not of this version"),
    ],
)
def test_a_file_that_cannot_be_used_is_reported_and_permits_nothing(
    alone: Alone, prepare: Callable[[Path], object], said: str
) -> None:
    prepare(alone.where)

    async def scenario(c: Alone) -> None:
        with pytest.raises(StoreUnavailable, match=said) as told:
            await c.boot("node-1")
        assert told.value.hint

    play(alone, scenario)


def test_a_file_that_breaks_or_fills_up_later_denies(alone: Alone) -> None:
    async def scenario(c: Alone) -> None:
        node = await c.boot("node-1")
        await node.store._write(lambda db: db.execute("pragma max_page_count = 1"))
        full = await must_not_know(node, *(f"lun-{n}" + "x" * 200 for n in range(100)))
        assert "the disk is full" in full.reason
        assert full.remedy
        await node.must_take("a")
        other = sqlite3.connect(c.where)
        other.execute("update lease set mode = 'XX'")
        other.commit()
        assert "cannot be used" in (await must_not_know(node, "a")).reason

    play(alone, scenario)


def test_a_file_counts_as_full_from_a_failed_write_until_it_has_space(alone: Alone) -> None:
    async def scenario(c: Alone) -> None:
        node = await c.boot("node-1")
        await node.store.check_space()
        await node.store._write(lambda db: db.execute("pragma max_page_count = 1"))
        await must_not_know(node, *(f"lun-{n}" + "x" * 200 for n in range(100)))
        for _ in range(2):
            with pytest.raises(StoreFull, match="the disk is full"):
                await node.store.check_space()
        await node.store._write(lambda db: db.execute("pragma max_page_count = 1000"))
        await node.store.check_space()
        await node.must_take("a")

    play(alone, scenario)


def test_a_locked_file_denies_within_the_budget_and_changes_nothing(alone: Alone) -> None:
    async def scenario(c: Alone) -> None:
        node = await c.boot("node-1")
        other = sqlite3.connect(c.where, isolation_level=None)
        other.execute("begin immediate")
        begun = time.monotonic()
        answers = await asyncio.gather(*(must_not_know(node, name, budget_s=0.4) for name in ("a", "b", "c")))
        assert time.monotonic() - begun < LONG_S
        assert all("another process" in answer.reason or "took longer" in answer.reason for answer in answers)
        other.execute("rollback")
        assert not await node.store.leases(), "what came too late was not done"
        await node.must_take("a")

    play(alone, scenario)


def test_without_a_cluster_manager_nobody_objects_and_nobody_bears_witness() -> None:
    async def run() -> None:
        view = NoCluster()
        assert await view.quorum() is Quorum.NONE
        assert not (await view.opinion(UseQuery(None, ()))).objects and await view.fencings() == ()

    asyncio.run(run())
