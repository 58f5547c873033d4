# SPDX-License-Identifier: GPL-2.0-or-later
"""A node from before 0.6.0 has just died. Pacemaker starts its resource here before its session is over."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import mount, refuses
from lab_node import ME, OTHER, SAN, B
from lab_view import View
from lab_waiting import LONG_S

from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.health.peers import peers_from_records
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.lease import NodeRecord
from enforcer.util.clock import boot_ns
from tools.rig.leases import ignore_async


@pytest.mark.parametrize("is_for_agent", [True, False])
def test_only_an_agent_waits_for_the_end_of_the_session(court, is_for_agent) -> None:
    async def expires(call):
        if call == "nodes" and store.calls.count(call) > 2:
            store.seen = (replace(old, live=False),)

    node, store = court.node, court.node.store
    old = NodeRecord(OTHER, "digest", tuple(PublishedFacts(frozenset({B.lun}), version="0.5.0").entries()), live=True)
    store.seen, store.during = (old,), expires
    peers = PeerUses(store, ME, node.devices.other_nodes)
    peers.update(store.seen, boot_ns())
    cluster = RememberedCluster(store, ME, lambda: None)
    node.leases.acquirer._checks = GrantChecks(
        peers, cluster, node.leases.uses, StoreHealth(adopted=True), ignore_async
    )
    court.view = View()
    court.view.opinions = [
        Opinion(OpinionKind.VOUCHES, "fs is starting here by the cluster", is_for_agent=is_for_agent)
    ]
    court.rules(SAN, deadline_s=LONG_S)
    assert refuses(court.judge(mount())[1]) is not is_for_agent


def test_the_record_of_an_earlier_boot_does_not_make_a_starting_node_too_old() -> None:
    old = NodeRecord(OTHER, "digest", tuple(PublishedFacts(frozenset({B.lun}), version="0.5.0").entries()), live=True)
    starting = NodeRecord(replace(OTHER, boot_id="next-boot"), "", (), live=True)
    assert [peer.is_too_old for peer in peers_from_records([old])] == [True]
    assert [peer.is_too_old for peer in peers_from_records([replace(old, live=False), starting])] == [False]
