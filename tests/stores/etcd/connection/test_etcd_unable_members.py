# SPDX-License-Identifier: GPL-2.0-or-later
"""Members that cannot serve us among the endpoints: they cost nothing, and alone they are named with a remedy.

Each case runs on this machine's etcd and on that of Debian 13: their answers differ.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_cluster import Cluster, EtcdServer, serve

from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Denied, Granted, Holder
from enforcer.stores.etcd.connection.api import Etcd, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.util.errors import StoreUnavailable
from tools.lab import debian_etcd
from tools.lab.servers import etcd as lab_etcd
from tools.lab.servers.ports import free_ports


@pytest.fixture(params=["this machine's", "Debian 13's"])
def program(request: pytest.FixtureRequest) -> str:
    """The path of an etcd."""
    return lab_etcd.program() if request.param == "this machine's" else str(debian_etcd.program())


@pytest.fixture
def learner(tmp_path: Path, program: str) -> Iterator[tuple[EtcdServer, EtcdServer]]:
    """A member that votes, and one that learns from it."""
    voter = serve(tmp_path / "voter", etcd=program)
    peer = f"http://127.0.0.1:{free_ports(1)[0]}"
    ask = json.dumps({"peerURLs": [peer], "isLearner": True}).encode()
    with urllib.request.urlopen(voter.url + "/v3/cluster/member/add", ask, timeout=30) as answer:
        assert json.load(answer)["member"]["isLearner"]
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    first = voter.command[voter.command.index("--initial-cluster") + 1]
    command = (program, "--name", "two", "--data-dir", str(tmp_path / "learner"), "--unsafe-no-fsync")
    command += ("--listen-client-urls", url, "--advertise-client-urls", url, "--initial-cluster-state", "existing")
    command += ("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer)
    command += ("--initial-cluster", f"{first},two={peer}")
    learner = EtcdServer(url, command, url)
    learner.start()
    yield voter, learner
    learner.kill()
    voter.kill()


async def takes_a_lease(*urls: str) -> None:
    client = EtcdClient(urls, per_try_s=10.0)
    cluster = Cluster("etcd", urls[0])
    node = await cluster.boot("node-1", client=client)
    try:
        assert isinstance(await node.take("lun"), Granted)
        assert node.session is not None
        await node.session.renew(budget_s=30)
    finally:
        await cluster.close()


async def refusal(url: str) -> StoreUnavailable:
    client = EtcdClient([url], per_try_s=10.0)
    try:
        with pytest.raises(StoreUnavailable) as caught:
            await client.call("/kv/txn", {}, budget_s=30)
    finally:
        await client.close()
    return caught.value


def test_a_learner_among_the_endpoints_is_passed_over(learner: tuple[EtcdServer, EtcdServer]) -> None:
    voting, learning = learner
    asyncio.run(takes_a_lease(learning.url, voting.url))


def test_a_learner_alone_is_named_with_the_remedy(learner: tuple[EtcdServer, EtcdServer]) -> None:
    told = asyncio.run(refusal(learner[1].url))
    assert "it is a learner, which serves no clients" in str(told)
    assert "etcdctl member promote" in told.hint


@pytest.fixture
def full(tmp_path: Path, program: str) -> Iterator[EtcdServer]:
    """A member whose database has no space left; it answers reads."""
    server = serve(tmp_path / "full", etcd=program, options=("--quota-backend-bytes", str(1 << 20)))
    yield server
    server.kill()


def test_a_full_database_is_named_at_once_with_the_remedy(full: EtcdServer) -> None:
    async def denied() -> tuple[Denied, float]:
        cluster = Cluster("etcd", full.url)
        node = await cluster.boot("node-1")
        client = EtcdClient([full.url], per_try_s=10.0)
        opening = EtcdSession(
            client, cluster.cluster, Holder("node-2", "boot-1", "s1"), ttl_s=300, tiers=FencingTiers(), former_names=()
        )
        try:
            await opening._ttl_lease()  # the database fills between this and its write
            with pytest.raises(StoreUnavailable, match="its database is full"):
                for number in itertools.count():
                    await Etcd(client).write([], [put(f"/other/{number}", bytes(300_000))], budget_s=30)
            with pytest.raises(StoreUnavailable, match="its database is full"):
                async with asyncio.timeout(30):
                    await opening.open()
            began = time.monotonic()
            answer = await node.take("lun", budget_s=30)
            assert isinstance(answer, Denied)
            return answer, time.monotonic() - began
        finally:
            await client.close()
            await cluster.close()

    answer, took_s = asyncio.run(denied())
    assert "its database is full" in answer.reason and "etcdctl alarm disarm" in answer.remedy
    assert took_s < 10, "it was not asked again and again for as long as the caller can wait"


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """The URLs of a member that speaks gRPC at one address, and has its JSON gateway at another."""
    http = f"http://127.0.0.1:{free_ports(1)[0]}"
    where = tmp_path_factory.mktemp("split")
    server = serve(where, etcd=str(debian_etcd.program()), options=("--listen-client-http-urls", http), health=http)
    yield server.url, http
    server.kill()


def test_a_gateway_at_another_address_is_found_there(split: tuple[str, str]) -> None:
    grpc, http = split
    asyncio.run(takes_a_lease(http))
    asyncio.run(takes_a_lease(grpc, http))


def test_an_address_for_grpc_alone_is_named_with_the_remedy(split: tuple[str, str]) -> None:
    told = asyncio.run(refusal(split[0]))
    assert "speaks gRPC alone at this address" in str(told)
    assert "--listen-client-http-urls" in told.hint
