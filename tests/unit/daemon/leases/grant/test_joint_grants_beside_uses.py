# SPDX-License-Identifier: GPL-2.0-or-later
"""Another node has told of uses without a lease, so the store must be read before their volumes can share a grant."""

from __future__ import annotations

import asyncio

import pytest
from lab_bursts import LUN, Group, numbers, refused, resource, verdicts
from lab_node import ME, OTHER
from lab_reserving import story

from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.remembered_cluster import RememberedCluster
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.model.disks.disk_facts import UnleasedUse
from enforcer.model.lease import Granted, NodeRecord
from enforcer.util.clock import boot_ns
from tools.rig.group import map_of
from tools.rig.leases import ignore_async

ALL = tuple(range(12))


@pytest.fixture
def group(court, monkeypatch):
    return Group(court, monkeypatch, len(ALL))


def used_elsewhere(group, *some):
    node, store = group.node, group.store
    uses = tuple(UnleasedUse(resource(number), system=False).entry() for number in some)
    store.seen = NodeRecord(ME, "digest", (LUN.lun,), live=True), NodeRecord(OTHER, "digest", uses, live=False)
    peers = PeerUses(store, ME, node.devices.other_nodes)
    peers.update(store.seen, boot_ns())
    cluster = RememberedCluster(store, ME, lambda: None)
    node.leases.acquirer._checks = GrantChecks(
        peers, cluster, node.leases.uses, StoreHealth(adopted=True), ignore_async
    )


@story
async def test_a_slow_store_is_not_read_for_each_volume_on_the_time_of_the_first(group):
    async def slowly(call):
        group.pass_s(call == "nodes")

    used_elsewhere(group, *ALL[2:])
    group.store.fenced[OTHER.node, OTHER.boot_id] = "admin"
    async with group.queued(*ALL) as tasks:
        group.store.during = slowly
    assert not refused(await verdicts(tasks))
    assert [numbers(each) for each in group.store.asked] == [{0}, {*ALL[1:]}]
    assert group.store.calls.count("nodes") == 2, "before the grant, and after it"


@story
async def test_only_the_volumes_in_use_elsewhere_stay_out_of_the_grant(group):
    used_elsewhere(group, 3, 7)
    assert refused(await group.burst(*ALL)) == {3, 7}
    assert [numbers(each) for each in group.store.asked] == [{0}, {*ALL[1:]} - {3, 7}]


@story
async def test_a_lost_read_for_a_neighbour_leaves_the_first_time_for_its_own_grant(group):
    async def loses_one(call):
        if call == "nodes" and group.store.calls.count(call) == 1:
            asked_s.append(loop.time())
            await asyncio.Event().wait()
        if call == "acquire":
            asked_s.append(loop.time())

    loop, leases, asked_s = asyncio.get_running_loop(), group.node.leases, []
    used_elsewhere(group, 1)
    group.store.fenced[OTHER.node, OTHER.boot_id] = "admin"
    group.store.during = loses_one
    async with leases._locks.lock([LUN]):
        both = [asyncio.create_task(leases.acquire(group.node.there[map_of(n)], n, {}, budget_s=1.0)) for n in (0, 1)]
        await asyncio.sleep(0)
    assert [isinstance(each, Granted) for each in await asyncio.gather(*both)] == [True, True]
    assert asked_s[1] - asked_s[0] < 1.0
