# SPDX-License-Identifier: GPL-2.0-or-later
"""A grant on a LUN with many records fetches only what has changed, and decides as if it had read all."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer, Node

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, Lease
from enforcer.stores.etcd import clean_releases
from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.api import Etcd, get_prefix, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.records import KeyLayout, read_lease, write_lease, write_value
from enforcer.stores.exclusion import NodeLiveness, judge
from tools.lab.servers.backups import Backup
from tools.lab.servers.etcd import EtcdServer as Members
from tools.scaling.traffic import CountingClient

LUN = "wwn-1"
VOLUMES = 40


class Roaming:
    """A client that takes another member for each call, and counts the reads that fetch only what was written."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._clients = [EtcdClient([url], per_try_s=30) for url in urls]
        self.partial_reads = 0

    async def call(self, path: str, body: Any, **how: Any) -> Json:
        self._clients.append(self._clients.pop(0))
        self.partial_reads += "min_mod_revision" in str(body)
        return await self._clients[0].call(path, body, **how)

    async def close(self) -> None:
        for client in self._clients:
            await client.close()


def volume(number: int) -> Claim:
    return Claim(ResourceId(LUN, (f"lv-{number}",)), extents=((100 * number, 100),))


def any_claim(chance: random.Random) -> Claim:
    """Mostly a volume in its usual place."""
    usual = volume(chance.randrange(VOLUMES))
    odd = [
        Claim(usual.resource, Mode.CW, usual.extents),
        Claim(usual.resource, extents=((100 * chance.randrange(VOLUMES) + 99, 2), (9000, 1))),
        Claim(usual.resource),
        Claim(ResourceId(LUN, (*usual.resource.path, "change"))),
        Claim(ResourceId(LUN, ("vg",))),
        Claim(ResourceId(LUN)),
    ]
    return chance.choice(odd) if chance.random() < 0.25 else usual


async def take(node: Node, *claims: Claim) -> Granted | Denied:
    return await node.store.acquire(frozenset(claims), {}, budget_s=60)


async def must_take(node: Node, claim: Claim) -> Lease:
    answer = await take(node, claim)
    assert isinstance(answer, Granted), answer
    return answer.leases[0]


async def give(node: Node, lease: Lease, *, clean: bool = False) -> None:
    if clean:
        record = CleanRelease(lease.resource, node.holder.node, "", str(lease.token), lease.extents)
        await node.store.release_all([record.to_release(lease.token)])
    else:
        await node.store.release(frozenset({lease.resource}), lease.token)


async def everything(etcd: Etcd, layout: KeyLayout) -> tuple[list[Lease], clean_releases.LunCleanReleases]:
    leases, records, turn = (
        await etcd.read([get_prefix(layout.subtree(LUN)), *clean_releases.read_ops(layout, [LUN])], budget_s=60)
    ).ranges
    return [read_lease(layout, pair).lease for pair in leases], clean_releases.parse_records(LUN, records, turn)


async def compact(etcd: Etcd) -> None:
    revision = (await etcd.write([], [put("/elsewhere", b"")], budget_s=60)).revision
    with contextlib.suppress(EtcdRefused):
        await etcd.client.call("/kv/compaction", {"revision": str(revision)}, budget_s=60)


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.thorough)])
def test_each_answer_is_the_one_that_a_read_of_all_gives(members: Members, seed: int) -> None:
    """Beside releases, compactions, changes of the member, and grants as the first version wrote them."""
    urls = [member.url for member in members.members]

    async def scenario(cluster: Cluster) -> None:
        chance = random.Random(seed)
        layout = KeyLayout(cluster.cluster)
        clients = [Roaming(urls) for _ in range(2)]
        nodes = [await cluster.boot(f"node-{number}", client=client) for number, client in enumerate(clients)]
        witness = NodeLiveness({node.holder.node: node.holder for node in nodes})
        etcd = Etcd(clients[0])
        for number in range(12):
            await must_take(nodes[number % 2], volume(number))
        for step in range(150):
            node = chance.choice(nodes)
            luck = chance.random()
            leases, released = await everything(etcd, layout)
            claims = [any_claim(chance) for _ in range(chance.choice((1, 1, 1, 2)))]
            ruling = judge(claims, node.holder, map(witness.with_liveness, leases))
            own = [lease for lease in leases if lease.holder == node.holder]
            if luck < 0.2 and own:
                await give(node, chance.choice(own), clean=chance.random() < 0.7)
            elif luck < 0.24:
                await compact(etcd)
            elif luck < 0.28 and not ruling.blocking:
                new = ruling.leases(0, "", Guarantee.NONE, {})
                puts = [put(layout.resource(each.resource, node.holder.node), write_lease(each)) for each in new]
                await etcd.write([], [*puts, put(layout.last_grant(LUN), write_value({"node": "old"}))], budget_s=60)
            elif isinstance(answer := await take(node, *claims), Denied):
                assert answer.blocking == ruling.blocking != (), step
            else:
                assert not ruling.blocking, step
                assert [(x.resource, x.mode) for x in answer.leases] == list(ruling.wanted.items()), step
                if answer.token != ruling.held_token:
                    before, _ = clean_releases.consume_records(layout, [released], ruling.claims.values())
                    assert list(answer.clean_before) == before, step
                    touched = ruling.claims.values()
                    left = [
                        x for x in released.records if not any(x.is_touched_by(c.resource, c.extents) for c in touched)
                    ]
                    records = (await everything(etcd, layout))[1].records
                    assert set(records) <= set(left if released.valid else ()), step
        assert min(client.partial_reads for client in clients) > 15

    play(Cluster("etcd", members.url, ttl_s=600), scenario)


def test_a_release_here_costs_the_next_grant_no_request(etcd: EtcdServer, etcd_cluster: Cluster) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = CountingClient([etcd.url], per_try_s=30)
        node = await cluster.boot("node-1", client=client)
        leases = [await must_take(node, volume(number)) for number in range(12)]
        for number in (3, 11, 3):
            await give(node, leases[number], clean=True)
            before = client.requests
            leases[number] = await must_take(node, volume(number))
            assert client.requests - before == 2

    play(etcd_cluster, scenario)


@pytest.mark.thorough
def test_a_restored_etcd_with_as_many_leases_is_read_again(tmp_path: Path) -> None:
    """In the other past, one lease has gone and one has come, both before the revision that this node has read."""
    server = Members(tmp_path, election_ms=200)

    async def pass_revisions(count: int) -> None:
        etcd = Etcd(EtcdClient([server.url], per_try_s=30))
        for _ in range(count):
            await etcd.write([], [put("/elsewhere", b"")], budget_s=60)
        await etcd.client.close()

    async def scenario(cluster: Cluster) -> None:
        here, there = [await cluster.boot(name) for name in ("node-1", "node-2")]
        leases = [await must_take(there, volume(number)) for number in range(12)]
        backup = await asyncio.to_thread(Backup, server, "copied directory")
        await pass_revisions(5)
        await must_take(here, volume(20))
        await asyncio.to_thread(backup.restore)
        await give(there, leases[0])
        await must_take(there, volume(30))
        await pass_revisions(10)
        answer = await take(here, volume(30))
        assert isinstance(answer, Denied)
        assert "in use on node-2" in answer.reason

    server.start()
    try:
        play(Cluster("etcd", server.url, ttl_s=600), scenario)
    finally:
        server.stop()
