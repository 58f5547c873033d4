# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node says it uses of others', in a real etcd: until it takes that back, or its boot is proven over."""

from __future__ import annotations

from contextlib import suppress

import pytest
from lab_asking import play
from lab_cluster import Cluster, EtcdServer

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder
from enforcer.stores.conflict_board import DoubleUse
from enforcer.stores.etcd.conflict_board import EtcdConflictBoard
from enforcer.stores.etcd.connection.api import Etcd, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.records import KeyLayout
from enforcer.util.errors import EnforcerError, StoreUnavailable

TWO = Holder("node-2", "boot-2", "s")
USE = DoubleUse("node-2", "boot-2", ResourceId("a", ("p1",)), 'sda1 is mounted at "/srv\x1b', ("node-1",))


def test_it_stays_until_it_is_withdrawn(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    async def scenario(c: Cluster) -> None:
        client = EtcdClient([etcd.url])
        theirs, ours = (
            EtcdConflictBoard(client, c.cluster, TWO),
            EtcdConflictBoard(client, c.cluster, Holder("node-1", "b", "s")),
        )
        assert await ours.read_conflicts() == ()
        await theirs.publish_conflicts([USE])
        await ours.publish_conflicts([])
        assert await ours.read_conflicts() == await theirs.read_conflicts() == (USE,), "although node-2 has no session"
        await theirs.publish_conflicts([])
        assert await ours.read_conflicts() == ()
        await client.close()

    play(etcd_cluster, scenario)


def test_a_boot_that_is_over_is_trusted_no_more(etcd_cluster: Cluster, etcd: EtcdServer) -> None:
    """Fenced, which may be confirmed of a node of which only this record is known; or back under another boot id."""

    async def scenario(c: Cluster) -> None:
        client = EtcdClient([etcd.url])
        one = await c.boot("node-1")
        board = EtcdConflictBoard(client, c.cluster, TWO)
        await board.publish_conflicts([USE])
        with suppress(EnforcerError):
            await one.store.fence_confirm("node-2", "boot-2", "test")
        assert await board.read_conflicts() == ()
        three = await c.boot("node-3")
        old = Holder("node-3", "boot-0", "s")
        board = EtcdConflictBoard(client, c.cluster, old)
        await board.publish_conflicts([DoubleUse("node-3", "boot-0", USE.resource, USE.says, USE.holders)])
        assert await board.read_conflicts() == () and three.holder.boot_id != "boot-0"
        await client.close()

    play(etcd_cluster, scenario)


@pytest.mark.parametrize("value", [b"", b"{}", b'{"v":1,"boot_id":"b","session":"s","uses":[{}]}', b'{"v":2}'])
def test_a_record_that_cannot_be_read_is_no_empty_one(etcd_cluster: Cluster, etcd: EtcdServer, value: bytes) -> None:
    async def scenario(c: Cluster) -> None:
        client = EtcdClient([etcd.url])
        await Etcd(client).write([], [put(KeyLayout(c.cluster).conflict("node-2"), value)], budget_s=2)
        with pytest.raises(StoreUnavailable, match="cannot be read"):
            await EtcdConflictBoard(client, c.cluster, TWO).read_conflicts()
        await client.close()

    play(etcd_cluster, scenario)
