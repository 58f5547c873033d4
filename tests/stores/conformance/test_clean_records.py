# SPDX-License-Identifier: GPL-2.0-or-later
"""No record of a clean release stands beside a writer's lease. After that writer's crash it would veto the disk."""

from __future__ import annotations

import contextlib
import itertools

import pytest
from lab_asking import play
from lab_late import kept_back

from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import ResourceId
from enforcer.stores.etcd.connection.api import Etcd, put
from enforcer.stores.etcd.records import KeyLayout, write_value
from enforcer.util.errors import LeaseLost


def record(name):
    return CleanRelease(ResourceId.parse(name), "node", "2026-01-01T00:00:00Z", "clean")


async def mount_and_umount(node, name):
    await node.store.release_all([record(name).to_release((await node.must_take(name)).token)])


async def has_record(node, name):
    return await node.store.clear_clean_releases([ResourceId.parse(name)])


def before_next_write(node, work):
    send = node.client.call

    async def call(*args, **how):
        if not how["retry"]:
            node.client.call = send
            await work()
        return await send(*args, **how)

    node.client.call = call


@pytest.mark.parametrize("more", [0, 19, 49])
@pytest.mark.parametrize("meanwhile", ["a mount", "a mount of a part", "a raw write", "its own late release"])
def test_a_slow_grant_gets_and_ends_the_record_of_its_own_moment(etcd_cluster, meanwhile, more):
    async def scenario(c):
        one = await c.boot("node-1")
        two = await c.boot("node-2")
        name = "a/p1" if meanwhile == "a mount of a part" else "a"

        async def raw_write():
            await two.give((await two.must_take("a")).token, "a")

        if meanwhile == "a raw write":
            await mount_and_umount(two, "a")
            before_next_write(one, raw_write)
        elif meanwhile == "its own late release":
            token = (await one.must_take("a")).token
            before_next_write(one, await kept_back(one, one.store.release_all([record("a").to_release(token)])))
        else:
            before_next_write(one, lambda: mount_and_umount(two, name))
        granted = await one.must_take("a", *(f"other-{number}" for number in range(more)))
        assert not await has_record(two, name)
        assert bool(granted.clean_before) == (meanwhile in ("a mount", "its own late release"))

    play(etcd_cluster, scenario)


def test_a_grant_that_nobody_waits_for_leaves_no_record_beside_its_lease(etcd_cluster):
    async def scenario(c):
        one = await c.boot("node-1")
        deliver = await kept_back(one, one.take("a"))
        await mount_and_umount(await c.boot("node-2"), "a")
        await deliver()
        assert not (await one.store.leases("a") and await has_record(one, "a"))

    play(etcd_cluster, scenario)


@pytest.mark.parametrize("cluster", ["etcd", "sanlock", "kubernetes"], indirect=True)
def test_a_release_leaves_a_record_only_if_no_other_lease_of_its_node_reaches_the_filesystem(cluster):
    async def scenario(c):
        one = await c.boot("node-1")
        pairs = [("/p1", ""), ("", "/p1"), ("/p1/lv-x", "/p1"), ("/p1", "/p1/lv-x"), ("/p1", "/p10")]
        recorded = []
        for lun, (late, (goes, stays)) in enumerate(itertools.product((False, True), pairs)):
            name = f"{lun}{goes}"
            token = (await one.must_take(name)).token
            deliver = await kept_back(one, one.store.release_all([record(name).to_release(token)])) if late else None
            await one.must_take(f"{lun}{stays}")
            if deliver:
                await deliver()
            with contextlib.suppress(LeaseLost):
                await one.store.release_all([record(name).to_release(token)])
            assert len(await one.store.leases(str(lun))) == 1
            if await has_record(one, name):
                recorded.append((goes, stays))
        assert recorded == [("/p1", "/p10")] * 2

    play(cluster, scenario)


def test_a_late_grant_that_is_picked_up_brings_no_old_record_back(etcd_cluster):
    async def scenario(c):
        one = await c.boot("node-1")
        two = await c.boot("node-2")
        cleans = CleanReleases(one.store, None, None)
        await mount_and_umount(two, "a")
        cleans.on_grant(unused := await one.must_take("a"))
        await (await kept_back(one, cleans.release(unused.leases[0], unused=True)))()
        await two.give((await two.must_take("a")).token, "a")
        await (await kept_back(one, one.take("a")))()
        (found,) = await one.store.leases("a")
        await cleans.release(found.lease, unused=True)
        assert not await has_record(two, "a")

    play(etcd_cluster, scenario)


def test_a_takeover_ignores_a_record_that_an_older_version_left_beside_its_lease(etcd_cluster):
    async def scenario(c):
        one = await c.boot("node-1")
        two = await c.boot("node-2")
        await one.must_take("a")
        left = put(KeyLayout(c.cluster).clean_release(ResourceId("a")), write_value(record("a").as_json()))
        await Etcd(one.client).write([], [left], budget_s=30)
        await two.store.fence_confirm("node-1", one.holder.boot_id, "root", force=True)
        assert not (await two.must_take("a")).clean_before

    play(etcd_cluster, scenario)
