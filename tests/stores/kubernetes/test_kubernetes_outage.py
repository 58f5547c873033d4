# SPDX-License-Identifier: GPL-2.0-or-later
"""An API server that is away or overloaded costs no lease and grants none, and a certificate may be renewed."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import until
from lab_kubernetes import refused, sweep

from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.stores.http import tls
from enforcer.stores.kubernetes.connection import api
from enforcer.util.errors import StoreUnavailable
from tools.lab.servers.ports import free_ports

FLOWS = "/apis/flowcontrol.apiserver.k8s.io/v1"


@pytest.fixture
def overload(kubernetes):
    """The server's own flow control gives node-1 one seat and no queue. The returned call takes that seat."""
    limited = {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    everything = {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": True}
    rule = {"subjects": [{"kind": "User", "user": {"name": "system:node:node-1"}}], "resourceRules": [everything]}
    specs = {
        "prioritylevelconfigurations": {"type": "Limited", "limited": limited},
        "flowschemas": {"priorityLevelConfiguration": {"name": "tight"}, "matchingPrecedence": 100, "rules": [rule]},
    }

    async def begin(node):
        for kind, spec in specs.items():
            kubernetes.admin("POST", f"{FLOWS}/{kind}", {"metadata": {"name": "tight"}, "spec": spec})
        context, writers = await node.store.api._tls.context(), []

        async def is_full():
            _, writer = await asyncio.open_connection("127.0.0.1", kubernetes.plane.port, ssl=context)
            writer.write(f"POST {api.ROOT}/diskleases HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n".encode())
            writers.append(writer)  # the server waits for the body
            await asyncio.sleep(0.1)
            return (await node.store.api._ask_any("GET", f"{api.ROOT}/nodedisks/node-1", b""))[0] == 429

        await until(is_full)
        return writers

    yield begin
    for kind in specs:
        kubernetes.plane.call("DELETE", f"{FLOWS}/{kind}/tight")


def test_under_429_new_leases_are_refused_and_held_ones_stay(kubernetes, overload, monkeypatch):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        held = await one.must_take("a")
        writers, deadline_ns = await overload(one), one.session.deadline_ns
        with monkeypatch.context() as patch:
            patch.setattr(api, "CALL_S", 1.0)
            assert "overloaded (429)" in refused(await one.take("b"), LeaseStatus.UNKNOWN)
            with pytest.raises(StoreUnavailable, match="429"):
                await one.session.renew(budget_s=30)
        assert one.session.deadline_ns == deadline_ns
        refused(await two.take("a"))
        waiting = asyncio.create_task(one.must_take("b"))
        await asyncio.sleep(0.2)
        for writer in writers:
            writer.transport.abort()
        await waiting
        await one.session.renew(budget_s=30)
        again = await one.must_take("a")
        assert (again.token, again.fresh) == (held.token, False)

    play(kubernetes, scenario)


def test_a_session_and_its_leases_outlast_an_outage_that_is_longer_than_the_ttl(kubernetes):
    async def scenario(c):
        two, c.ttl_s = await c.boot("node-2"), 1
        one = await c.boot("node-1")
        held, facts = await one.must_take("a"), one.session.facts
        c.plane.kill()
        assert "connection refused" in refused(await one.take("b"), LeaseStatus.UNKNOWN)
        for call in (one.store.take_nearby_snapshot(), one.session.renew(budget_s=30)):
            with pytest.raises(StoreUnavailable):
                await call
        await asyncio.sleep(2)
        await asyncio.to_thread(c.plane.start)
        await asyncio.to_thread(c.plane.wait_for_manifest)
        await one.session.renew(budget_s=30)
        assert one.session.facts == facts
        assert [each.lease for each in await (await sweep(one)).leases()] == list(held.leases)
        refused(await two.take("a"))

    play(kubernetes, scenario)


def test_a_server_that_is_away_is_passed_over(kubernetes):
    async def scenario(c):
        dead = tuple(f"https://127.0.0.1:{port}" for port in free_ports(2))
        access = replace(c.access_of("node-1"), endpoints=(*dead, c.plane.url))
        for _ in range(3):
            assert "lets node-1 write" in await api.check(access, "node-1")

    play(kubernetes, scenario)


def test_the_session_goes_on_when_the_kubelet_rotates_its_certificate(kubernetes, tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "REFRESH_INTERVAL_S", 0)
    current, now = tmp_path / "kubelet-client-current.pem", datetime.now(UTC)

    def rotate(name, until):
        """As the kubelet does it: a new file, and the link is replaced."""
        issued = kubernetes.plane.kubelet_identity("node-1", not_before=now - timedelta(days=2), not_after=until)
        current.unlink(missing_ok=True)
        current.symlink_to(Path(issued).rename(tmp_path / name))

    async def scenario(c):
        access = replace(c.access_of("node-1"), cert=str(current), key=str(current))
        rotate("first.pem", now + timedelta(days=1))
        c.nodes.append(one := await c.on_kubernetes(Holder("node-1", "boot", "s"), access))
        held, facts = await one.must_take("a"), one.session.facts
        rotate("expired.pem", now - timedelta(days=1))
        answer = await one.take("b")  # so no connection outlasts its certificate
        assert isinstance(answer, Denied) and "401" in answer.reason and "expired" in answer.remedy, answer
        rotate("second.pem", now + timedelta(days=2))
        await one.session.renew(budget_s=30)
        assert one.session.facts == facts
        assert (await one.must_take("a")).token == held.token
        await one.must_take("b")

    play(kubernetes, scenario)
