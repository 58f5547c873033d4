# SPDX-License-Identifier: GPL-2.0-or-later
"""The client waits for a member that is slow, and leaves one that is dead or has lost its leader."""

from __future__ import annotations

import asyncio
import contextlib
import json

import pytest
from lab_waiting import HANG_S, LONG_S

from enforcer.stores.etcd.connection.client import STATUS, VERSION, EtcdClient
from enforcer.util.errors import StoreUnavailable

PER_TRY_S = 0.3
WELL = {"header": {"revision": "7", "raft_term": "2"}}


class Member:
    """Holds each request until ``go`` is set. ``about``: its answers about itself, by path; it hangs for the others."""

    def __init__(self, about: dict[str, dict[str, str]]) -> None:
        self.about, self.go, self.asked, self.probed = about, asyncio.Event(), 0, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
            while path := (await reader.readuntil(b"\r\n\r\n{}")).split()[1].decode():
                self.probed += path == VERSION
                self.asked += path not in (STATUS, VERSION)
                if path not in self.about:
                    await (asyncio.Event() if path in (STATUS, VERSION) else self.go).wait()
                body = json.dumps(self.about.get(path, WELL)).encode()
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


@contextlib.asynccontextmanager
async def client_of(*members: Member, per_try_s: float = PER_TRY_S, slow_s: float = 0):
    servers = [await asyncio.start_server(member.serve, "127.0.0.1", 0) for member in members]
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
    client = EtcdClient(urls, per_try_s=per_try_s, slow_s=slow_s)
    try:
        async with asyncio.timeout(LONG_S):
            yield client
    finally:
        await client.close()
        for server in servers:
            server.close()


def test_a_read_takes_the_first_answer_even_of_a_member_that_was_late() -> None:
    async def scenario() -> None:
        first, second = Member({}), Member({})
        async with client_of(first, second) as client:
            reading = asyncio.create_task(client.call("/kv/txn", {}, budget_s=HANG_S))
            while not second.asked:  # noqa: ASYNC110, there is no event to wait for
                await asyncio.sleep(0.01)
            first.go.set()
            assert await reading == WELL

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "about",
    [{}, {VERSION: {}, STATUS: {"raftTerm": "2"}}, {VERSION: {}, STATUS: {"leader": "5", "raftTerm": "3"}}],
    ids=["frozen", "without a leader", "with another leader"],
)
def test_a_write_that_cannot_succeed_is_given_up_long_before_its_budget_and_not_sent_again(about) -> None:
    async def scenario() -> None:
        first, second = Member({**about, "/v3/kv/range": WELL}), Member({})
        async with client_of(first, second, slow_s=HANG_S) as client:
            await client.call("/kv/range", {}, budget_s=HANG_S)
            with pytest.raises(StoreUnavailable):
                await client.call("/kv/txn", {}, budget_s=HANG_S, retry=False)
        assert second.asked == 0

    asyncio.run(scenario())


class Overloaded(Member):
    """Holds the first request, and turns all others away. ``probed``: how many it had when it was first probed."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
            while path := (await reader.readuntil(b"\r\n\r\n{}")).split()[1].decode():
                self.asked += path not in self.about
                self.probed = self.probed or self.asked * (path in self.about)
                if self.asked == 1 and path not in self.about:
                    await self.go.wait()
                writer.write(b'HTTP/1.1 %d X\r\nContent-Length: 14\r\n\r\n{"leader":"1"}' % self.about.get(path, 429))


def test_beyond_its_budget_a_read_spares_a_member_that_is_overloaded() -> None:
    async def scenario() -> None:
        member = Overloaded({STATUS: 200, VERSION: 200})
        async with client_of(member, per_try_s=0.1, slow_s=1) as client:
            with pytest.raises(StoreUnavailable):
                await client.call("/kv/txn", {}, budget_s=0.4)
        assert not member.probed or member.asked - member.probed <= 3

    asyncio.run(scenario())


NO_LEADER = '{"health":"false","reason":"RAFT NO LEADER"}'
HEALTHY = '{"health":"true","reason":""}'
REFUSALS = {
    "no token": ("400 Bad Request", '{"code":3,"message":"etcdserver: user name is empty"}'),
    "an ended token": ("401 Unauthorized", '{"code":16,"message":"etcdserver: invalid auth token"}'),
    "root only": ("403 Forbidden", '{"code":7,"message":"etcdserver: permission denied"}'),
}


class Guarded(Member):
    """Tells its status only for the token "good", as etcd does from 3.5.28 on. Its status names no leader."""

    def __init__(self, health: str, refusal: str = "no token") -> None:
        self.health = health
        self.refusal = REFUSALS[refusal]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                answers = {
                    STATUS: ("200 OK", '{"raftTerm":"2"}') if "Authorization: good" in head else self.refusal,
                    VERSION: ("200 OK", "{}"),
                    "/health": ("200 OK" if self.health == HEALTHY else "503 Service Unavailable", self.health),
                }
                if answer := answers.get(head.split()[1]):
                    writer.write(
                        f"HTTP/1.1 {answer[0]}\r\nContent-Length: {len(answer[1])}\r\n\r\n{answer[1]}".encode()
                    )


def why_it_is_silent(*members: Member, token: str = "") -> str:
    """The reason that a write gets. Only a member without a leader ends it before the test's time is over."""

    async def scenario() -> str:
        async with client_of(*members) as client:
            with pytest.raises(StoreUnavailable) as told:
                await client.call("/kv/txn", {}, budget_s=HANG_S, retry=False, headers={"Authorization": token})
        return str(told.value)

    return asyncio.run(scenario())


def test_a_member_is_asked_for_its_status_with_the_token_of_the_call() -> None:
    assert "no quorum" in why_it_is_silent(Guarded(health=""), token="good")


@pytest.mark.parametrize("refusal", REFUSALS)
def test_a_member_that_refuses_its_status_shows_by_its_health_that_it_has_no_leader(refusal: str) -> None:
    assert "no quorum" in why_it_is_silent(Guarded(NO_LEADER, refusal))


def test_a_refusal_is_no_leader_but_good_health_is() -> None:
    assert "no quorum now (1 of 2" in why_it_is_silent(Guarded(NO_LEADER), Guarded(health=""))
    assert "no quorum" not in why_it_is_silent(Guarded(NO_LEADER), Guarded(HEALTHY))
