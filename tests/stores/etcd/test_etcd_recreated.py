# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd is known again, and one that was made anew is not believed."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from lab_cluster import EtcdServer

from enforcer.stores.etcd.connection.api import Etcd, get, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.verifying_client import FILE, LOCK, VerifyingClient
from enforcer.util.errors import StoreUnavailable
from tools.lab.servers.etcd import EtcdServer as Members


def test_a_real_etcd_is_remembered(tmp_path: Path, etcd: EtcdServer) -> None:
    async def scenario() -> None:
        for _ in range(2):
            client = Etcd(VerifyingClient(EtcdClient([etcd.url]), tmp_path, "san"))
            await client.read([get("/x")], budget_s=2)
            await client.client.close()

    asyncio.run(scenario())
    (known,) = json.loads((tmp_path / FILE).read_text()).values()
    assert int(known["id"]) > 0 and known["revision"] > 0
    assert {path.name for path in tmp_path.iterdir()} == {FILE, LOCK}


def test_a_real_etcd_that_was_recreated_has_the_same_id_and_is_not_trusted(tmp_path: Path) -> None:
    place = tmp_path / "etcd"
    place.mkdir()
    server = Members(place)

    async def scenario() -> None:
        client = Etcd(VerifyingClient(EtcdClient([server.url]), tmp_path, "san"))
        await client.write([], [put("/x", b"held")], budget_s=2)
        await client.client.close()

    server.start()
    try:
        asyncio.run(scenario())
        asyncio.run(scenario())
        server.stop()
        shutil.rmtree(place / server.members[0].name)
        server.start()
        with pytest.raises(StoreUnavailable, match="went back in time"):
            asyncio.run(scenario())
    finally:
        server.stop()
