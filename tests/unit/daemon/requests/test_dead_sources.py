# SPDX-License-Identifier: GPL-2.0-or-later
"""Paths that lead through the filesystem of a dead server delay nobody but those who gave them."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass, field

import pytest
from lab_court import TABLE, Court, entry, mount
from lab_node import DISK, SECOND, A, B, run
from lab_waiting import HANG_S, pass_s, until

from enforcer.daemon.requests.stages import partition_stage
from enforcer.kernel.abi import Op
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from enforcer.storage import dmtable, sources


@dataclass
class DeadServer:
    """It serves /dead. ``waiting``: what somebody has asked for there."""

    waiting: list[object] = field(default_factory=list)
    over: threading.Event = field(default_factory=threading.Event)

    def resolve(self, _tid: int, path: bytes, *, may_wait: bool = True) -> DevNum | None:
        if not path.startswith(b"/dead/"):
            return SECOND
        if not may_wait:
            raise BlockingIOError
        self.hang(path)
        return None

    def hang(self, what: object) -> None:
        self.waiting.append(what)
        self.over.wait(HANG_S)


@pytest.fixture
def dead(monkeypatch: pytest.MonkeyPatch) -> DeadServer:
    server = DeadServer()
    monkeypatch.setattr(sources, "resolve", server.resolve)
    monkeypatch.setattr(sources, "filesystem_containing", lambda _tid, path: path.split(b"/")[1])
    return server


def test_many_of_them_keep_four_threads_and_are_left_to_the_kernel(court: Court, dead: DeadServer) -> None:
    async def scenario() -> None:
        pass_s(0)
        judged = [asyncio.ensure_future(court.judging(mount(None, source=b"/dead/%d" % n))) for n in range(70)]
        await until(lambda: len(dead.waiting) == 4)
        _, other = await court.judging(mount(None, source=b"/dev/disk"))
        assert other.token == court.node.store.ours()[B]
        pass_s(3)
        for _, verdict in await asyncio.gather(*judged):
            assert (verdict.effect, verdict.final) == (Effect.PERMIT, False), "the kernel asks again, with the device"
        assert len(dead.waiting) == 4
        dead.over.set()

    run(scenario())


def test_a_table_that_cannot_be_read_in_time_is_left_to_the_kernel(
    court: Court, dead: DeadServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dmtable, "read_table", lambda *_: dead.hang("table"))

    async def scenario() -> None:
        pass_s(0)
        judging = asyncio.ensure_future(court.judging(TABLE))
        await until(lambda: dead.waiting)
        pass_s(9)
        _, verdict = await judging
        assert verdict.left_to_kernel
        dead.over.set()

    run(scenario())


def test_callers_whose_memory_lies_in_a_file_of_a_dead_server_keep_four_threads(
    court: Court, dead: DeadServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition_stage, "read_change", lambda *_: dead.hang("partition"))

    async def scenario() -> None:
        pass_s(0)
        judged = [asyncio.ensure_future(court.judging(entry(Op.PARTITION, DISK, syscall_nr=16))) for _ in range(20)]
        await until(lambda: len(dead.waiting) == 4)
        pass_s(3)
        for _, verdict in await asyncio.gather(*judged):
            assert verdict.token == court.node.store.ours()[A], "what nobody can read needs the whole disk"
        assert len(dead.waiting) == 4
        dead.over.set()

    run(scenario())
