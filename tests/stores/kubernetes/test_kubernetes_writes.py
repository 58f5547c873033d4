# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes that are lost, late or repeated never make two holders, and a node writes only in its own name."""

from __future__ import annotations

import asyncio
import contextlib
import random

import pytest
from lab_asking import play
from lab_kubernetes import refused, sweep

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Holder, LeaseStatus
from enforcer.stores.kubernetes.connection.api import ROOT
from enforcer.util.errors import EnforcerError, StoreUnavailable

LUNS = [f"lun-{n}" for n in range(4)]


async def give_back_all(node):
    """As the daemon does with leases that nothing uses."""
    for held in await (await sweep(node)).leases():
        if held.lease.holder == node.holder:
            await node.store.release(frozenset({held.lease.resource}), held.lease.token)


def at_random(chance, faults, late):
    """Note each fault in ``faults``, and each write that is held back in ``late``."""

    async def fate(method, _path, _payload, send):
        fault = chance.choice(["lost", "late", "unanswered", "twice"]) if chance.random() < 0.15 else ""
        if method == "GET" or not fault:
            return await send()
        faults.append(fault)
        if fault == "late":
            late.append(send)
        elif fault != "lost":
            await send()
        if fault == "twice":
            return await send()
        raise StoreUnavailable("no answer")

    return fate


def test_crossing_sets_never_overlap_whatever_becomes_of_their_writes(kubernetes):
    chance, late, using, tokens, faults = random.Random(36), [], {}, {}, []

    async def use(node):
        luns = chance.sample(LUNS, chance.randint(1, 2))
        if isinstance(answer := await node.take(*luns), Granted):
            assert using.keys().isdisjoint(luns), f"{node.holder.node} got {luns}, and {using} are in use"
            for token, holder in (tokens[lun] for lun in luns if lun in tokens):
                # If the first release of a set fails, the node keeps the other lease, and may use that again.
                assert answer.token > token or (answer.token, node.holder) == (token, holder), (answer, token, holder)
            using.update(dict.fromkeys(luns, node.holder.node))
            tokens.update(dict.fromkeys(luns, (answer.token, node.holder)))
            while late:  # while the lease is in use
                await late.pop(chance.randrange(len(late)))()
            there = [held.lease for lun in luns for held in await node.store.leases(lun)]
            assert all(lease in there for lease in answer.leases), "a late write has taken a lease in use"
            for lun in luns:
                del using[lun]
            faults.append("granted")
        with contextlib.suppress(EnforcerError):
            await give_back_all(node)

    async def go_on(node):
        while faults.count("granted") < 25:
            await use(node)

    async def scenario(c):
        nodes = [await c.boot(f"node-{n}") for n in range(3)]
        for node in nodes:
            c.wire(node).fate = at_random(chance, faults, late)
        await asyncio.gather(*map(go_on, nodes))
        assert set(faults) == {"lost", "late", "unanswered", "twice", "granted"}
        for node in nodes:
            c.wire(node).fate = None
        for _ in range(2):  # the second lease of half a set shows when the first is gone
            for node in nodes:
                await node.store.adopt()
                await give_back_all(node)
        await nodes[0].must_take(*LUNS)

    play(kubernetes, scenario)


def test_a_release_that_is_carried_out_late_does_not_take_the_next_grant(kubernetes):
    late = []

    async def hold_back(method, path, _payload, send):
        if method == "PUT" and "/diskleases/" in path:
            late.append(send)
            raise StoreUnavailable("no answer")
        return await send()

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        first, wire = await one.must_take("a"), c.wire(one)
        wire.fate = hold_back
        with pytest.raises(StoreUnavailable):
            await one.give(first.token, "a")
        wire.fate = None
        await one.must_take("a")
        await late[0]()
        refused(await two.take("a"))

    play(kubernetes, scenario)


def test_half_a_set_keeps_the_lease_that_was_in_use_and_is_found_by_the_next_daemon(kubernetes):
    async def crash_at_b(method, path, _payload, send):
        if method == "PUT" and path.endswith("/b"):
            raise StoreUnavailable("the daemon has died")
        return await send()

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        before = await one.must_take("a")
        c.wire(one).fate = crash_at_b
        refused(await one.take("a", "b"), LeaseStatus.UNKNOWN)
        refused(await two.take("a"))
        again = await c.boot("node-1")
        assert [(str(x.resource), x.token) for x in await again.store.adopt()] == [("a", before.token)]
        await again.give(before.token, "a")
        await two.must_take("a", "b")

    play(kubernetes, scenario)


def test_kubectl_shows_disk_node_pod_and_claim_while_the_lease_is_held(kubernetes):
    async def scenario(c):
        node, disk = await c.boot("node-1"), ResourceId("scsi-ACME_Disk")
        granted = await node.store.acquire(frozenset({Claim(disk)}), {"comm": "fsck"}, budget_s=30)
        await node.store.add_facts([disk], {"pod": "shop/db-0", "claim": "shop/data"})
        head, row = (line.split() for line in c.plane.kubectl("get", "diskleases").splitlines())
        assert head == ["NAME", "DISK", "NODE", "POD", "CLAIM", "MODE", "SINCE"]
        assert row[1:6] == ["scsi-ACME_Disk", "node-1", "shop/db-0", "shop/data", "EX"]
        assert refused(await (await c.boot("node-2")).take(disk.lun)).endswith("(pod shop/db-0)")
        await node.give(granted.token, disk.lun)
        assert c.names("diskleases") == []

    play(kubernetes, scenario)


def test_a_node_cannot_write_in_the_name_of_another(kubernetes):
    async def scenario(c):
        one, _ = await c.boot("node-1"), await c.boot("node-2")
        await one.must_take("a")
        liar = await c.on_kubernetes(Holder("node-3", "boot", "s"), c.access_of("node-2"), opens=False)
        c.nodes.append(liar)
        with pytest.raises(StoreUnavailable, match=r"only its own session; \[node\] name"):
            await liar.session.open()
        for path, change in (
            ("nodesessions/node-1", lambda spec: spec.update(beat=99)),
            ("nodedisks/node-1", lambda spec: spec.pop("copies")),
            ("diskleases/a", lambda spec: spec["holders"]["node-1"][0].update(mode="PR")),
        ):
            change((record := c.admin("GET", path))["spec"])
            status, answer = c.plane.call("PUT", f"{ROOT}/{path}", record, c.plane.kubelet_identity("node-2"))
            assert status == 422 and "its own" in answer["message"], answer

    play(kubernetes, scenario)


@pytest.mark.parametrize("edit", [{"v": 2}, {"holders": {"node-1": "yes"}}, {"disk": "b"}])
def test_a_lease_that_cannot_be_read_is_not_free(kubernetes, edit):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await one.must_take("a")
        c.admin("PATCH", "diskleases/a", {"spec": edit})
        assert "the DiskLease a cannot be read" in refused(await two.take("a"), LeaseStatus.UNKNOWN)

    play(kubernetes, scenario)
