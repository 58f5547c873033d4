# SPDX-License-Identifier: GPL-2.0-or-later
"""Many calls at once on the connections to one etcd."""

from __future__ import annotations

import asyncio

from lab_cluster import EtcdServer

from enforcer.stores.etcd.connection.client import EtcdClient


def test_concurrent_calls_do_not_mix_and_connections_are_used_again(etcd: EtcdServer) -> None:
    async def run() -> None:
        client = EtcdClient([etcd.url])
        calls = [client.call("/lease/grant", {"TTL": "5", "ID": str(n)}, budget_s=3) for n in range(901, 931)]
        answers = await asyncio.gather(*calls)
        assert [int(str(a["ID"])) for a in answers] == list(range(901, 931))
        kept = [c for idle in client._idle.values() for c in idle]
        assert 0 < len(kept) <= 4
        await client.call("/kv/range", {"key": "YQ=="}, budget_s=3)
        assert {id(c) for idle in client._idle.values() for c in idle} == {id(c) for c in kept}
        await client.close()

    asyncio.run(run())
