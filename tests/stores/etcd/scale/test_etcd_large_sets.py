# SPDX-License-Identifier: GPL-2.0-or-later
"""A filesystem on more LUNs than etcd takes operations in one transaction: leased as a whole, or not at all."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from lab_cluster import Cluster
from lab_tls import PASSWORD, Secured, b64, put

from enforcer.model.lease import Denied, Granted, LeaseStatus
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.connection.api import Etcd, get_prefix
from enforcer.stores.etcd.connection.api import put as put_key
from enforcer.util.errors import EnforcerError

MANY = 65  # each LUN needs two operations, and etcd takes 128


def luns(count: int) -> list[str]:
    return [f"wwn-{number:03}" for number in range(count)]


@pytest.mark.parametrize("count", [50, 51, MANY, 300])
def test_a_set_of_any_size_is_leased_under_one_token_and_released(etcd_cluster: Cluster, count: int) -> None:
    async def scenario() -> None:
        one, two = await etcd_cluster.boot("node-1"), await etcd_cluster.boot("node-2")
        granted = await one.take(*luns(count))
        assert isinstance(granted, Granted), granted
        held = await two.store.leases()
        assert {str(h.lease.resource) for h in held} == set(luns(count))
        assert {h.lease.token for h in held} == {granted.token}
        assert {token for _, token in (await two.store.last_grants()).values()} == {granted.token}
        again = await one.take(*luns(count))
        assert isinstance(again, Granted) and (again.token, again.fresh) == (granted.token, False)
        await one.store.release(frozenset(lease.resource for lease in granted.leases), granted.token)
        assert await two.store.leases() == ()
        assert isinstance(await two.take(*luns(count)), Granted)
        await etcd_cluster.close()

    asyncio.run(scenario())


def test_one_lun_in_use_elsewhere_refuses_the_whole_set(etcd_cluster: Cluster) -> None:
    async def scenario() -> None:
        one, two = await etcd_cluster.boot("node-1"), await etcd_cluster.boot("node-2")
        assert isinstance(await two.take(luns(MANY)[-1]), Granted)
        denied = await one.take(*luns(MANY))
        assert isinstance(denied, Denied) and denied.status is LeaseStatus.ELSEWHERE
        assert len(await one.store.leases()) == 1
        await etcd_cluster.close()

    asyncio.run(scenario())


def test_of_two_nodes_that_ask_for_large_sets_with_one_lun_in_common_one_gets_all(etcd_cluster: Cluster) -> None:
    async def scenario() -> None:
        one, two = await etcd_cluster.boot("node-1"), await etcd_cluster.boot("node-2")
        others = [*(f"other-{name}" for name in luns(MANY)), luns(MANY)[-1]]
        answers = await asyncio.gather(one.take(*luns(MANY)), two.take(*others))
        granted = [answer for answer in answers if isinstance(answer, Granted)]
        assert len(granted) == 1
        held = {h.lease.resource for h in await one.store.leases()}
        assert held == {lease.resource for lease in granted[0].leases}
        await etcd_cluster.close()

    asyncio.run(scenario())


def test_a_large_set_of_a_fenced_node_is_taken_over_at_once(etcd_cluster: Cluster) -> None:
    """That deletes a record for each LUN as well."""

    async def scenario() -> None:
        one, two = await etcd_cluster.boot("node-1"), await etcd_cluster.boot("node-2")
        assert isinstance(await one.take(*luns(MANY)), Granted)
        await one.crash()
        assert isinstance(await two.take(*luns(MANY)), Denied)
        await two.store.fence_confirm("node-1", one.holder.boot_id, "a test")
        assert isinstance(await two.take(*luns(MANY)), Granted)
        assert {h.lease.holder.node for h in await two.store.leases()} == {"node-2"}
        await etcd_cluster.close()

    asyncio.run(scenario())


def test_a_user_of_etcd_gets_a_large_set_too(etcd_password: Secured) -> None:
    async def scenario() -> None:
        cluster = Cluster("etcd", etcd_password.server.url, access=etcd_password.store)
        assert isinstance(await (await cluster.boot("node-1")).take(*luns(MANY)), Granted)
        await cluster.close()

    asyncio.run(scenario())


def test_a_user_who_may_only_read_writes_no_large_set_either(etcd_password: Secured, tmp_path: Path) -> None:
    """etcd 3.4 and 3.5 do not ask for the permission of what is nested."""
    root = "/enforcer/test/reader/"
    etcd_password.ask("/auth/role/add", {"name": "reader"})
    permission = {"permType": "READ", "key": b64(root), "range_end": b64(root[:-1] + "0")}
    etcd_password.ask("/auth/role/grant", {"name": "reader", "perm": permission})
    etcd_password.ask("/auth/user/add", {"name": "reader", "password": PASSWORD})
    etcd_password.ask("/auth/user/grant", {"user": "reader", "role": "reader"})
    put(tmp_path / "password", PASSWORD.encode(), mode=0o600)
    reader = replace(etcd_password.store, username="reader", password_file=str(tmp_path / "password"))

    async def scenario() -> None:
        access = EtcdAccess(reader)
        etcd = Etcd(access)
        with pytest.raises(EnforcerError, match="does not let the user 'reader'"):
            await etcd.write([], [put_key(root + name, b"") for name in luns(2 * MANY)], budget_s=30)
        assert (await etcd.read([get_prefix(root)], budget_s=30)).ranges == ((),)
        await access.close()

    asyncio.run(scenario())
