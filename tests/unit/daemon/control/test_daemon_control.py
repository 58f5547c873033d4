# SPDX-License-Identifier: GPL-2.0-or-later
"""What members of the group do at the control socket keeps neither root nor one another out."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from lab_node import run
from lab_waiting import HANG_S, LONG_S, pass_s, until

from enforcer.audit.record import Origin, notice
from enforcer.audit.writer import AuditLog
from enforcer.daemon.control import server
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.control.server import MAX_ANSWERS, MAX_PEERS, ControlServer
from tools.rig.audit import lab_audit_log

HERE = Origin("node-1", "boot-1")
ROOT, MEMBER = 0, 1000
FOLLOW, EVENTS, LARGE = b'{"verb": "follow"}', b'{"verb": "events"}', b'{"verb": "large"}'
DATA = "x" * (1 << 20)  # more than a socket takes by itself


@dataclass
class Served:
    """A control socket. ``uid``: of whoever connects next."""

    where: Path
    uid: int = MEMBER
    accepted: int = 0
    answers: int = 0
    log: AuditLog = field(init=False)
    news: EventPublisher = field(init=False)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        pass_s(0)
        self.log = lab_audit_log(self.where / "audit.jsonl", HERE)
        self.news, reading = EventPublisher("node-1"), {"large": self.large}
        daemon = ControlServer(
            self.where / "sock",
            reading=reading,
            acting={},
            audit=self.log,
            group=None,
            event_publisher=self.news,
            for_peer={},
            notice=lambda *_: None,
        )
        await daemon.start()
        try:
            yield
        finally:
            await daemon.close()
            self.log.close()

    async def large(self, _request: Mapping[str, object]) -> dict[str, object]:
        self.answers += 1
        return {"data": DATA}

    def uid_of(self, _writer: object) -> int:
        self.accepted += 1
        return self.uid

    async def connect(self, line: bytes, uid: int = MEMBER) -> socket.socket:
        """Somebody who asks, and reads nothing."""
        before, self.uid = self.accepted, uid
        peer = socket.socket(socket.AF_UNIX)
        peer.connect(str(self.where / "sock"))
        await until(lambda: self.accepted > before)
        with contextlib.suppress(BrokenPipeError):  # refused already
            peer.sendall(line + b"\n")
        return peer

    async def answer(self, line: bytes, uid: int = MEMBER) -> dict[str, Any]:
        reader, writer = await asyncio.open_unix_connection(sock=await self.connect(line, uid), limit=2 * len(DATA))
        answer: dict[str, Any] = json.loads(await reader.readline())
        writer.close()
        return answer

    def followers(self) -> int:
        return len(self.log._followers)


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Served:
    made = Served(tmp_path)
    monkeypatch.setattr(server, "_uid", made.uid_of)
    for limit in "REQUEST_TIMEOUT_S", "SEND_TIMEOUT_S":
        monkeypatch.setattr(server, limit, HANG_S)  # met only where a test lets time pass
    return made


async def time_passes_until(done: Any) -> None:
    """And no longer: what begins at last has all the time that it needs."""
    while not done():
        pass_s(LONG_S)
        await asyncio.sleep(0.01)


def test_root_is_answered_beside_as_many_followers_as_there_may_be(served: Served) -> None:
    async def scenario() -> None:
        async with served.running():
            peers = [await served.connect(FOLLOW) for _ in range(MAX_PEERS)]
            await until(lambda: served.followers() == MAX_PEERS)
            assert (await served.answer(LARGE))["error"] == "too many clients at once"
            assert (await served.answer(LARGE, ROOT))["ok"]
            for peer in peers:
                peer.close()
            await until(lambda: not served.followers())
            assert (await served.answer(LARGE))["ok"]

    run(scenario())


def test_a_follower_who_reads_nothing_is_disconnected(served: Served) -> None:
    async def scenario() -> None:
        async with served.running():
            peer = await served.connect(FOLLOW)
            await until(served.followers)
            for _ in range(20):
                served.log.submit(notice(HERE, "x", "", {"much": ["y" * 999] * 99}))
            await time_passes_until(lambda: not served.followers())
            peer.close()

    run(scenario())


def test_a_subscriber_who_reads_nothing_is_disconnected_and_keeps_nobody_else(served: Served) -> None:
    async def scenario() -> None:
        async with served.running():
            peer = await served.connect(EVENTS)
            await until(served.news.subscriber_count)
            reader, writer = await asyncio.open_unix_connection(sock=await served.connect(EVENTS))
            await until(lambda: served.news.subscriber_count() == 2)
            for number in range(500):
                served.news.emit("x", {"much": "y" * 999, "number": number})
            told = [json.loads(await reader.readline())["event"] for _ in range(501)]
            assert told == ["live", *["x"] * 500]
            await time_passes_until(lambda: served.news.subscriber_count() == 1)
            writer.close()
            await until(lambda: not served.news.subscriber_count())
            peer.close()

    run(scenario())


def test_answers_that_nobody_takes_are_few_and_go_after_a_while(served: Served) -> None:
    async def scenario() -> None:
        async with served.running():
            peers = [await served.connect(LARGE) for _ in range(2 * MAX_ANSWERS)]
            await until(lambda: served.answers == MAX_ANSWERS)
            assert (await served.answer(LARGE, ROOT))["ok"]
            assert served.answers == MAX_ANSWERS + 1
            waits = asyncio.ensure_future(served.answer(LARGE))
            await time_passes_until(lambda: served.answers == 2 * MAX_ANSWERS + 2)  # its turn comes last
            assert (await waits)["ok"]
            for peer in peers:
                peer.close()

    run(scenario())


REQUESTS = {
    "deep": b"[" * 60000,
    "a little too deep": b'{"x": ' + b"[" * 8 + b"]" * 8 + b"}",
    "long": b'{"x": "' + b"x" * 65536 + b'"}',
    "cut": b"{",
    "no object": b"[]",
    "no text": b"\xff",
}


@pytest.mark.parametrize("request_", REQUESTS)
def test_a_request_beyond_the_limits_is_refused_by_naming_them(served: Served, request_: str) -> None:
    async def scenario() -> None:
        async with served.running():
            answer = await served.answer(REQUESTS[request_])
            assert (answer["error"], answer["exit"]) == ("the request is not understood", 2)
            assert "64 KiB" in answer["hint"] and "8 lists" in answer["hint"]

    run(scenario())


def test_a_verb_that_fails_says_so(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(_self: Served, _request: Mapping[str, object]) -> dict[str, object]:
        raise ValueError

    async def scenario() -> None:
        async with served.running():
            assert (await served.answer(LARGE))["error"] == "an internal error"

    monkeypatch.setattr(Served, "large", fail)
    run(scenario())
