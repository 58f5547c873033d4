# SPDX-License-Identifier: GPL-2.0-or-later
"""Each real store carries a node's uses without a lease, beyond its death and until its fencing."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from lab_asking import play
from lab_cluster import until
from lab_waiting import LONG_S

from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.health.peers import peers_from_records
from enforcer.model.disks.disk_facts import PublishedFacts, UnleasedUse
from enforcer.model.disks.resource import Mode, ResourceId


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_a_use_refuses_what_it_meets_until_its_node_is_fenced(cluster):
    async def scenario(c):
        async def against(name, mode=Mode.EX):
            return await peers.check([ResourceId.parse(name)], mode, LONG_S, granted=True)

        one, two = await c.boot("node-1"), await c.boot("node-2")
        uses = frozenset(
            {UnleasedUse(ResourceId.parse("a/p1"), system=True), UnleasedUse(ResourceId("b"), system=False)}
        )
        await one.store.publish(PublishedFacts(frozenset(), uses=uses).entries(), "digest")
        peers = PeerUses(two.store, two.holder, SimpleNamespace(alone=False))
        await until(lambda: against("a"))  # an API server answers from its cache
        for name in ("a", "a/p1", "b/p1"):
            assert [each.lease.holder for each in (await against(name)).users] == [one.holder]
        assert not await against("a/p2") and not await against("c")
        assert await against("a/p1", Mode.CW) and not await against("b", Mode.CW), "a cluster filesystem is shared"
        await one.crash()
        assert "the system of node-1" in (await against("a")).reason
        await two.store.fence_confirm("node-1", one.holder.boot_id, "root", force=True)
        assert not await against("a")

    play(cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "external", "sanlock", "kubernetes"], indirect=True)
def test_a_node_before_0_6_refuses_what_it_lists_only_while_it_is_live_and_not_fenced(cluster):
    async def scenario(c):
        async def against(name, *, live=True):
            """The round has seen that node live. A refusal goes by a new read."""
            peers.update(records := await two.store.nodes(), 0)
            now = records if live else tuple(replace(each, live=False) for each in records)
            with patch.object(two.store, "nodes", AsyncMock(return_value=now)):
                return await peers.check([ResourceId.parse(name)], Mode.CW, LONG_S, granted=False)

        one, two = await c.boot("node-1"), await c.boot("node-2")
        peers = PeerUses(two.store, two.holder, SimpleNamespace(alone=False))
        for version in ("0.6.0", "0.10.0", "1.0.0", ""):
            await one.store.publish(PublishedFacts(frozenset({"a"}), version=version).entries(), "digest")
            assert not await against("a")
        for entries in (frozenset({"a"}), PublishedFacts(frozenset({"a"}), version="0.5.0").entries()):
            await one.store.publish(entries, "digest")
            denied = await against("a/p1")
            assert "upgrade all nodes to 0.6.0 first" in denied.remedy
            assert [each.lease.holder for each in denied.users] == [one.holder], "so that its fencing is looked for"
        assert not await against("b") and not await against("a", live=False)
        await one.crash()
        await two.store.fence_confirm("node-1", one.holder.boot_id, "root", force=True)
        assert not await against("a")

    play(cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "kubernetes"], indirect=True)
def test_a_node_that_has_booted_again_is_too_old_only_once_this_boot_says_so(cluster):
    """These stores know of a new boot by its keeper's session, before its daemon has written anything."""

    async def scenario(c):
        async def is_too_old():
            peers.update(records := await two.store.nodes(), 0)
            denied = await peers.check([ResourceId("a")], Mode.EX, LONG_S, granted=False)
            return bool(denied), any(peer.live and peer.is_too_old for peer in peers_from_records(records))

        old = PublishedFacts(frozenset({"a"}), version="0.5.0").entries()
        one, two = await c.boot("node-1"), await c.boot("node-2")
        peers = PeerUses(two.store, two.holder, SimpleNamespace(alone=False))
        await one.store.publish(old, "digest")
        await one.crash()
        again = await c.boot("node-1", boot="next-boot", session="s2", after=(one.holder.boot_id,))
        assert await is_too_old() == (False, False)
        await again.store.publish(old, "digest")
        assert await is_too_old() == (True, True)

    play(cluster, scenario)
