# SPDX-License-Identifier: GPL-2.0-or-later
"""A member of etcd that cannot serve is left for the next one, in the words of etcd 3.4, 3.5 and 3.6."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
from lab_waiting import HANG_S, LONG_S

from enforcer.stores.etcd.connection import client as client_module
from enforcer.stores.etcd.connection.answers import EtcdRefused
from enforcer.stores.etcd.connection.api import Etcd, delete
from enforcer.stores.etcd.connection.client import EtcdClient, member_order
from enforcer.stores.http.http1 import Endpoint
from enforcer.util.errors import StoreFull, StoreUnavailable
from tools.lab.servers.ports import free_ports


def http(body: bytes, status: str = "200 OK") -> bytes:
    return b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status.encode(), len(body), body)


LEARNER = "etcdserver: rpc not supported for learner"
LEARNERS = {
    "3.4": http(f'{{"error":"{LEARNER}","code":14,"message":"{LEARNER}"}}'.encode(), "503 Service Unavailable"),
    "3.6": http(f'{{"code":9,"message":"{LEARNER}","details":[]}}'.encode(), "400 Bad Request"),
    "3.6, a stream": http(f'{{"error":{{"code":9,"message":"{LEARNER}","details":[]}}}}'.encode(), "400 Bad Request"),
}
STARTING = http(b'{"code":9,"message":"etcdserver: not capable","details":[]}', "400 Bad Request")
WITHOUT_GATEWAY = http(b"404 page not found\n", "404 Not Found")
ONLY_GRPC = b"\0\0\x06\x04\0\0\0\0\0\0\x05\0\0@\0"  # what etcd 3.5.16 sends with --listen-client-http-urls
FULL = http(b'{"error":"etcdserver: mvcc: database space exceeded","code":8}', "429 Too Many Requests")
WELL = http(b'{"header":{"revision":"7"}}')


class Member:
    """Says one thing to everybody, and counts how often."""

    def __init__(self, answer: bytes) -> None:
        self.answer, self.asked, self.url = answer, 0, ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError):
            while await reader.readuntil(b"\r\n\r\n"):
                await reader.readexactly(2)  # the body, {}
                self.asked += 1
                writer.write(self.answer)
                await writer.drain()
                if not self.answer.startswith(b"HTTP"):
                    break
        writer.close()


def speak(talk: Callable[[EtcdClient], Awaitable[object]], *answers: bytes | Member) -> list[Member]:
    """Let a client talk to members, or to some that say these things."""
    members = [answer if isinstance(answer, Member) else Member(answer) for answer in answers]

    async def run() -> None:
        servers = [await asyncio.start_server(member.serve, "127.0.0.1", 0) for member in members]
        urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
        client = EtcdClient(urls, per_try_s=LONG_S)
        try:
            await talk(client)
        finally:
            await client.close()
            for server in servers:
                server.close()

    asyncio.run(run())
    return members


async def write_twice(client: EtcdClient) -> None:
    for _ in range(2):
        assert await client.call("/kv/txn", {}, budget_s=HANG_S, retry=False) == {"header": {"revision": "7"}}


@pytest.mark.parametrize(
    "answer",
    [*LEARNERS.values(), STARTING, WITHOUT_GATEWAY, ONLY_GRPC],
    ids=[*LEARNERS, "just started", "without a gateway", "gRPC alone"],
)
def test_the_next_member_gets_the_request_and_all_that_follow_even_a_write(answer: bytes) -> None:
    """The first one has not looked at it, so it is not carried out twice."""
    unable, able = speak(write_twice, answer, WELL)
    assert (unable.asked, able.asked) == (1, 2)


@pytest.mark.parametrize(
    ("answer", "why", "remedy"),
    [
        (LEARNERS["3.4"], "it is a learner", "etcdctl member promote"),
        (LEARNERS["3.6"], "it is a learner", "etcdctl member promote"),
        (WITHOUT_GATEWAY, "its JSON gateway is off", "--enable-grpc-gateway=true"),
        (ONLY_GRPC, "it speaks gRPC alone at this address", "--listen-client-http-urls"),
        (FULL, "its database is full", "etcdctl alarm disarm"),
    ],
)
def test_if_no_member_can_serve_that_is_reported_at_once_with_what_to_do(answer: bytes, why: str, remedy: str) -> None:
    async def talk(client: EtcdClient) -> None:
        begun = time.monotonic()
        with pytest.raises(StoreUnavailable, match=why) as caught:
            await client.call("/kv/txn", {}, budget_s=HANG_S)
        assert remedy in caught.value.hint
        assert time.monotonic() - begun < LONG_S

    speak(talk, answer, answer)


def test_a_full_database_is_reported_although_another_member_is_down() -> None:
    async def talk(client: EtcdClient) -> None:
        client.reconfigure([f"http://{client.endpoints[0]}", f"http://127.0.0.1:{free_ports(1)[0]}"])
        with pytest.raises(StoreFull):
            await client.call("/kv/txn", {}, budget_s=LONG_S, retry=False)

    speak(talk, FULL)


def test_one_that_hangs_up_without_a_reply_may_speak_grpc_alone() -> None:
    """What it says first can get lost when it hangs up."""

    async def talk(client: EtcdClient) -> None:
        with pytest.raises(StoreUnavailable, match="does it want https, or speak gRPC alone at this address"):
            await client.call("/kv/txn", {}, budget_s=LONG_S, retry=False)

    speak(talk, b"")


@pytest.mark.parametrize(
    "answer",
    [
        http(b'{"error":"etcdserver: key is not provided","code":3}', "400 Bad Request"),
        http(b'{"code":5,"message":"etcdserver: requested lease not found","details":[]}', "404 Not Found"),
    ],
)
def test_a_refusal_of_the_request_itself_is_final(answer: bytes) -> None:
    async def talk(client: EtcdClient) -> None:
        with pytest.raises(EtcdRefused):
            await client.call("/kv/txn", {}, budget_s=HANG_S)

    first, second = speak(talk, answer, WELL)
    assert (first.asked, second.asked) == (1, 0)


def test_a_transaction_that_is_too_large_names_the_number_and_the_setting() -> None:
    async def talk(client: EtcdClient) -> None:
        with pytest.raises(EtcdRefused, match="need 130 operations in one transaction") as caught:
            await Etcd(client).write([], [delete(f"key-{number}") for number in range(130)], budget_s=HANG_S)
        assert caught.value.hint == "start every member of etcd with --max-txn-ops=512"

    speak(talk, http(b'{"error":"etcdserver: too many operations in txn request","code":3}', "400 Bad Request"))


def test_nodes_spread_over_the_members_and_over_the_next_ones_too() -> None:
    members = [Endpoint(f"etcd-{number}", 2379, False) for number in range(3)]
    orders = Counter(member_order(f"node-{number:04}", members) for number in range(1200))
    assert len(orders) == 6 and all(150 < count < 250 for count in orders.values()), orders
    assert all(sorted(order) == members for order in orders)
    assert member_order("", members) == tuple(members)


def test_a_node_returns_to_its_member_after_a_while_and_not_with_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "RETRY_FIRST_MEMBER_S", 0.0)

    async def talk(client: EtcdClient) -> None:
        await client.call("/kv/txn", {}, budget_s=HANG_S)
        members[0].answer = WELL  # it is back
        await client.call("/kv/txn", {}, budget_s=HANG_S, retry=False)
        assert [member.asked for member in members] == [1, 2]
        await client.call("/kv/txn", {}, budget_s=HANG_S)
        await client.call("/kv/txn", {}, budget_s=HANG_S, retry=False)
        assert [member.asked for member in members] == [3, 2]

    members = [Member(STARTING), Member(WELL)]
    speak(talk, *members)


def test_a_member_that_still_hangs_holds_up_only_the_call_that_tries_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that was sent to it would count as lost."""
    monkeypatch.setattr(client_module, "RETRY_FIRST_MEMBER_S", 0.0)
    asked, goes_on = asyncio.Event(), asyncio.Event()

    class Hanging(Member):
        async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            asked.set()
            await goes_on.wait()
            await super().serve(reader, writer)

    async def talk(client: EtcdClient) -> None:
        client._current = 1  # it was left before
        reading = asyncio.create_task(client.call("/kv/txn", {}, budget_s=LONG_S))
        await asked.wait()
        await write_twice(client)
        assert [member.asked for member in members] == [0, 2]
        goes_on.set()
        await reading

    members = [Hanging(WELL), Member(WELL)]
    speak(talk, *members)
