# SPDX-License-Identifier: GPL-2.0-or-later
"""No deletion with kubectl frees a LUN that is held."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from lab_asking import play
from lab_cluster import until
from lab_kubernetes import at_the_copy, refused, sweep, until_gone

from enforcer.model.lease import Denied, Granted, LeaseStatus
from enforcer.stores.kubernetes.connection.api import GROUP, ROOT
from enforcer.util.errors import StoreStopped

CRD = f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/diskleases.{GROUP}"


async def pair(c):
    one, two = await c.boot("node-1"), await c.boot("node-2")
    return one, two, await one.must_take("a")


def test_a_deleted_lease_stays_until_it_is_released(kubernetes):
    async def scenario(c):
        one, two, held = await pair(c)
        c.admin("DELETE", "diskleases/a")
        assert c.names("diskleases") == ["a"]
        refused(await two.take("a"))
        await one.give(held.token, "a")
        assert (await two.must_take("a")).token > held.token

    play(kubernetes, scenario)


def test_a_deleted_kind_keeps_held_leases_and_grants_nothing_until_it_is_back(kubernetes):
    async def scenario(c):
        one, two, held = await pair(c)
        c.admin("DELETE", CRD)
        await until(lambda: asyncio.sleep(0, "deletionTimestamp" in c.admin("GET", "diskleases/a")["metadata"]))
        refused(await two.take("a"))
        await until(lambda: names_the_way(two))
        c.admin("PATCH", "diskleases/a", {"metadata": {"finalizers": None}})
        await until(lambda: asyncio.sleep(0, c.plane.call("GET", CRD)[0] == 404))
        answer = await two.take("a")
        assert isinstance(answer, Denied) and "apply the manifest" in answer.remedy, answer
        c.plane.apply_manifest()
        refused(await two.take("a"))
        assert [each.lease for each in await (await sweep(one)).leases()] == list(held.leases)

    async def names_the_way(node):
        answer = await node.take(f"new-{next(numbers)}")
        if isinstance(answer, Granted):  # the server has not heard of the deletion yet
            await node.give(answer.token, answer.leases[0].resource.lun)
        return isinstance(answer, Denied) and answer.remedy.startswith("remove the finalizers")

    numbers = itertools.count()
    try:
        play(kubernetes, scenario)
    finally:
        kubernetes.plane.wipe()
        kubernetes.plane.apply_manifest()


def test_a_deleted_node_frees_nothing_and_its_session_cannot_be_deleted(kubernetes):
    async def scenario(c):
        one, two, _ = await pair(c)
        c.taint("node-1", tainted=False)
        await one.crash()
        c.admin("DELETE", "/api/v1/nodes/node-1")
        await until_gone(two, "a")
        assert refused(await two.take("a")).startswith("stranded")
        await two.store.fence_confirm("node-1", "boot-of-node-1", "root")
        await two.store.retire("node-1")
        status, answer = c.plane.call("DELETE", f"{ROOT}/nodesessions/node-1")
        assert status == 422 and "enforcer node retire" in answer["message"]
        assert c.names("diskleases") == []
        await c.boot("node-1", boot="repaired")
        await two.must_take("a")

    play(kubernetes, scenario)


@pytest.mark.parametrize("how", ["deleted by force", "emptied"])
def test_a_lease_that_is_removed_by_hand_keeps_others_out_and_its_holder_writes_it_again(kubernetes, how):
    async def scenario(c):
        one, two, held = await pair(c)
        c.delete_by_force("a") if how != "emptied" else c.admin("PATCH", "diskleases/a", {"spec": {"holders": None}})
        assert refused(await two.take("a")).startswith("in use on node-1")  # before its holder has noticed
        assert [each.lease for each in await two.store.leases()] == list(held.leases)
        await until(lambda: written_again(c, one))
        assert c.admin("GET", "diskleases/a")["metadata"]["finalizers"]
        again = await one.must_take("a")
        assert (again.token, again.fresh) == (held.token, False)
        await one.give(held.token, "a")
        assert (await two.must_take("a")).token > held.token

    async def written_again(c, one):
        await sweep(one)
        return c.names("diskleases") == ["a"]

    play(kubernetes, scenario)


def test_a_grant_whose_lease_is_removed_before_its_copy_is_written_is_none(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")

        async def overtaken(send):
            c.delete_by_force("a")
            taken.append(await two.must_take("a"))
            return await send()

        c.wire(one).fate, taken = at_the_copy(overtaken), []
        assert refused(await one.take("a")).startswith("in use on node-2")
        await sweep(one)
        assert [each.lease for each in await one.store.leases()] == list(taken[0].leases)

    play(kubernetes, scenario)


def test_the_copy_of_a_lease_that_was_taken_over_does_not_bring_it_back(kubernetes):
    async def scenario(c):
        one, two, _ = await pair(c)
        await two.store.fence_confirm("node-1", "boot-of-node-1", "root", force=True)
        await two.give((await two.must_take("a")).token, "a")
        assert await (await sweep(one)).leases() == await two.store.leases() == ()
        await two.must_take("a")

    play(kubernetes, scenario)


def test_a_holder_writes_its_deleted_copies_again(kubernetes):
    async def scenario(c):
        one, two, _ = await pair(c)
        c.admin("DELETE", "nodedisks/node-1")
        await sweep(one)
        c.delete_by_force("a")
        refused(await two.take("a"))

    play(kubernetes, scenario)


def test_a_holder_that_has_lost_lease_and_copy_stops_all_grants(kubernetes):
    async def scenario(c):
        one, two, _ = await pair(c)
        c.admin("DELETE", "nodedisks/node-1")
        c.delete_by_force("a")
        with pytest.raises(StoreStopped, match="has lost the lease of node-1 on a"):
            await sweep(one)
        assert "is stopped" in refused(await two.take("a"), LeaseStatus.UNKNOWN)

    play(kubernetes, scenario)
