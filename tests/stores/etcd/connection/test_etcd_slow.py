# SPDX-License-Identifier: GPL-2.0-or-later
"""A slow etcd is not a dead one. strace delays every flush of a real etcd."""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, serve, until

from enforcer.settings import StoreSettings
from enforcer.stores.etcd import session, store
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.client import EtcdClient

FLUSH_S = 1.5


@pytest.mark.thorough
@pytest.mark.soak
def test_with_slow_writes_leases_are_granted_and_sessions_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (session, store):
        monkeypatch.setattr(module, "CALL_S", 3.0)  # as in the product
    server = serve(tmp_path, options=["--unsafe-no-fsync=false", "--heartbeat-interval=100", "--election-timeout=1000"])
    inject = f"inject=fdatasync:delay_exit={int(FLUSH_S * 1e6)}"
    slow = subprocess.Popen(
        ["strace", "-qf", "-o/dev/null", "-etrace=fdatasync", "-e", inject, f"-p{server.process.pid}"]
    )

    async def traced() -> bool:
        tasks = Path(f"/proc/{server.process.pid}/task").iterdir()
        return all("TracerPid:\t0" not in (task / "status").read_text() for task in tasks)

    async def scenario(c: Cluster) -> None:
        await until(traced)
        node = await c.boot("node-1")
        facts, began = node.session.facts, time.monotonic()
        granted = await node.must_take("a")
        assert time.monotonic() - began > FLUSH_S, "etcd is not slow, so this proves nothing"
        await asyncio.gather(node.give(granted.token, "a"), node.session.renew(budget_s=c.ttl_s / 4))
        assert await node.store.leases() == () and node.session.facts == facts

    try:
        play(Cluster("etcd", server.url, access=replace(StoreSettings(), endpoints=(server.url,))), scenario)
    finally:
        slow.terminate()
        slow.wait()
        server.kill()


def test_an_idle_round_is_one_request_if_keys_come_without_their_lease(own_etcd: EtcdServer, quiet_cluster: Cluster):
    """etcd 3.7 answers ``keys_only`` from its index, which does not know the lease."""

    class Newer(EtcdClient):
        calls = 0

        async def call(self, path: str, body: Mapping[str, object], **how) -> Json:
            self.calls += 1
            answer = await super().call(path, body, **how)
            for op, response in zip(body.get("success", ()), answer.get("responses", ()), strict=False):
                for pair in response["response_range"].get("kvs", ()) if "keys_only" in str(op) else ():
                    del pair["lease"]
            return answer

    async def scenario(c: Cluster) -> None:
        node = await c.boot("node-1", client=Newer([own_etcd.url], per_try_s=30))  # its session is the newest record
        await node.store.take_snapshot()
        before = node.client.calls
        await node.store.take_snapshot()
        assert node.client.calls == before + 1

    play(quiet_cluster, scenario)
