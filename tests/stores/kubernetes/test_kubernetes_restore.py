# SPDX-License-Identifier: GPL-2.0-or-later
"""After a restore of the cluster's etcd, the nodes stop all grants, and a rebuild gives each its leases again."""

from __future__ import annotations

import asyncio
import contextlib
import re

import pytest
from lab_asking import play
from lab_kubernetes import KubernetesCluster, refused, sweep, until_gone
from lab_late import kept_back

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, LeaseStatus
from enforcer.stores.kubernetes import rebuild
from enforcer.stores.kubernetes import session as kubernetes_session
from enforcer.stores.rebuilding import RebuildReport
from enforcer.util.errors import EnforcerError, LeaseLost, StoreStopped
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.servers.backups import Backup


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(rebuild, "SLACK_S", -1000)
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0.1)


@pytest.fixture(scope="module")
def own_plane(control_plane, tmp_path_factory):
    plane = ControlPlane(tmp_path_factory.mktemp("plane"))
    try:
        plane.start()
        plane.apply_manifest()
        yield plane
    finally:
        plane.stop()


@pytest.fixture
def own_cluster(own_plane, tmp_path):
    """An empty cluster whose etcd may be replaced."""
    own_plane.start()
    own_plane.wipe()
    return KubernetesCluster("kubernetes", tmp_path, plane=own_plane)


async def renew(node):
    """As the keeper does."""
    with contextlib.suppress(LeaseLost):
        return await node.session.renew(budget_s=30)
    return await node.session.open()


async def report(node, *granted, sees=None):
    async def gather():
        return RebuildReport(tuple(lease for each in granted for lease in each.leases), sees or {})

    return await node.store.rebuilder().report(gather)


def put_back(c, records):
    """Replace the store's records, as a tool for backups of objects does."""
    c.plane.wipe()
    for record in records:
        metadata = {key: value for key, value in record["metadata"].items() if key in ("name", "labels", "finalizers")}
        c.admin("POST", f"{record['kind'].lower()}s", record | {"metadata": metadata})


def records_of(c):
    return [
        x for kind in ("diskleases", "nodesessions", "nodedisks", "storestates") for x in c.admin("GET", kind)["items"]
    ]


def test_a_request_that_waits_for_the_join_says_so_while_a_running_use_gets_its_lease(own_cluster):
    async def scenario(c):
        c.ttl_s = 30
        new = await c.boot("node-1")
        new.store.readiness.join_s = 600
        waiting = asyncio.create_task(new.take("a", budget_s=2))
        while not (await asyncio.wait({waiting}, timeout=0.5))[0]:
            in_use = frozenset({Claim(ResourceId("b"), in_use=True)})
            assert isinstance(await new.store.acquire(in_use, {}, budget_s=30), Granted)
        assert waiting.result().waited_to_join

    play(own_cluster, scenario)


@pytest.mark.parametrize("way", ["snapshot", "snapshot with bumped revision"])
def test_nodes_that_have_renewed_since_refuse_also_after_a_reboot_and_so_does_a_new_node(own_cluster, way):
    async def scenario(c):
        one, c.ttl_s = await c.boot("node-1"), 1
        two, c.ttl_s = await c.boot("node-2"), 30
        backup = Backup(c.plane.etcd, way)
        held = await one.must_take("a")
        for node in (one, two):
            await renew(node)
            await node.session._saving
        c.plane.kill()
        backup.restore()
        c.plane.start()
        c.plane.wait_for_manifest()
        assert c.names("diskleases") == []
        for node in (one, two):  # before any keeper has noticed
            assert "went back in time" in refused(await node.take("a"), LeaseStatus.UNKNOWN)
        c.ttl_s, new = 30, await c.boot("node-3")
        new.store.readiness.join_s = 600
        assert "not a restored copy" in refused(await new.take("a", budget_s=2), LeaseStatus.UNKNOWN)
        rebooted = await c.boot("node-2", boot="boot-2")
        new.store.readiness.join_s = 0
        for node in (rebooted, new):
            assert "is stopped: the lease store went back" in refused(await node.take("a"), LeaseStatus.UNKNOWN)
        await renew(one)
        assert [await report(one, held), await report(rebooted), await report(new)] == [False] * 3
        done = await new.store.rebuilder().rebuild(force=False)
        assert (done.reported, done.stranded) == ({"node-1": 1, "node-2": 0, "node-3": 0}, ())
        assert refused(await new.take("a")).startswith("in use on node-1")
        await one.give(held.token, "a")
        assert (await new.must_take("a")).token > held.token + rebuild.TOKEN_GAP

    play(own_cluster, scenario)


def test_a_holder_that_has_not_renewed_since_stops_the_store_for_its_missing_lease(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        before = records_of(c)
        await one.must_take("a")
        put_back(c, before)
        with pytest.raises(StoreStopped):
            await sweep(one)
        assert "is stopped" in refused(await two.take("a"), LeaseStatus.UNKNOWN)

    play(kubernetes, scenario)


@pytest.mark.parametrize("end", ["it reports", "it is confirmed off, but runs", "it is off, and boots"])
def test_no_rebuild_ends_while_a_node_may_use_a_volume_that_was_attached_since(kubernetes, end):
    async def scenario(c):
        one, c.ttl_s = await c.boot("node-1"), 1
        away = await c.boot("node-2")
        old = await away.must_take("old")
        before = records_of(c)
        await away.give(old.token, "old")
        held = await away.must_take("new")
        for node in (one, away):
            await renew(node)
            await node.session._saving
        put_back(c, before)
        await renew(one)
        await report(one, sees={"node-3": frozenset({"its own"})})
        with pytest.raises(EnforcerError, match="stays stopped: no report from node-2, node-3,") as stays:
            await one.store.rebuilder().rebuild(force=True)
        assert "is stopped" in refused(await one.take("new"), LeaseStatus.UNKNOWN)
        with pytest.raises(StoreStopped):
            await one.store.retire("node-2")
        confirms = dict(re.findall(r"enforcer fence confirm (\S+) --boot-id ([^;]+)", stays.value.hint))
        if end == "it reports":
            del confirms["node-2"]
            await report(away, held)
        await until_gone(one, "old")
        for name, boot_id in confirms.items():
            await one.store.fence_confirm(name, boot_id, "root")
        await one.store.rebuilder().rebuild(force=False)
        await one.must_take("old")
        if end == "it reports":
            await renew(away)
            assert "node-2" in refused(await one.take("new"))
            return
        await one.must_take("new")
        back = await c.boot("node-2", boot="boot-2") if end.endswith("boots") else away
        await renew(back)  # and does not stop the store again
        assert "has not reported yet" in refused(await back.take("b"), LeaseStatus.UNKNOWN)
        assert await report(back, *[held] * (back is away))
        assert await back.store.adopt() == () if back is not away else "fenced" in (await away.take("b")).reason
        assert [x.lease.holder.node for x in await one.store.leases("new")] == ["node-1"]

    play(kubernetes, scenario)


def test_of_two_reported_leases_on_one_disk_the_older_is_lost_for_good(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        first = await one.must_take("a")
        await one.give(first.token, "a")
        second = await two.must_take("a")
        with pytest.raises(EnforcerError, match="not stopped"):
            await one.store.rebuilder().rebuild(force=False)
        await one.store._parts.stops.stop("a test")
        await asyncio.gather(report(one, first), report(two, second))
        await one.store.rebuilder().rebuild(force=False)
        await sweep(one)
        assert [each.lease for each in await one.store.leases()] == list(second.leases)
        await two.must_take("b")

    play(kubernetes, scenario)


def test_a_node_that_joins_another_cluster_does_not_stop_that(kubernetes, own_cluster):
    async def scenario(c):
        one = await kubernetes.boot("node-1")
        await renew(one)
        await one.session._saving
        await one.store.close()
        await (await c.boot("node-1", boot="boot-2")).must_take("a")

    play(own_cluster, scenario)


def test_a_release_from_before_a_rebuild_takes_no_lease_that_was_granted_since(kubernetes):
    async def scenario(c):
        one = await c.boot("node-1")
        held = await one.must_take("a")
        deliver = await kept_back(one, one.give(held.token, "a"))
        await one.store._parts.stops.stop("a test")
        await report(one, held)
        await one.store.rebuilder().rebuild(force=False)
        again = await one.must_take("a")
        await deliver()
        assert c.admin("GET", "diskleases/a")["spec"].get("holders", {}).keys() == {"node-1"}, again

    play(kubernetes, scenario)
