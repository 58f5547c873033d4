# SPDX-License-Identifier: GPL-2.0-or-later
"""Nodes share a ReadWriteMany block volume while their pods exist, also through a driver's map."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_asking import play
from lab_block_nodes import DEVICES, BlockNode, released_node
from lab_cluster import until
from lab_court import TABLE, entry, mount, refuses
from lab_kubernetes import DEFAULT
from lab_node import SECOND, B, disk

from enforcer.daemon.kubernetes import shared_writers
from enforcer.daemon.requests import callers
from enforcer.model.disks.resource import DevNum, Mode
from enforcer.model.intent import Effect
from enforcer.model.lease import Liveness
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.stores.kubernetes.workloads import events

TAINT = "once node-1 is switched off: kubectl taint node node-1 node.kubernetes.io/out-of-service="
DELETED = "node-1 may still write to it for a pod that was deleted"
SILENT = "node-1 has not confirmed that its pod still exists"
MAP = DevNum(253, 0)


@pytest.fixture
def pair(kubernetes, monkeypatch):
    """Plays ``scenario(cluster, one, two)``. The claim ``vm`` is a ReadWriteMany block volume."""
    monkeypatch.setattr("enforcer.stores.kubernetes.workloads.pods.FIND_S", 30)

    def played(scenario):
        async def both(c):
            claim(c, "vm", "ReadWriteMany")
            await scenario(c, *[BlockNode(c, await c.boot(name), monkeypatch) for name in ("node-1", "node-2")])

        play(kubernetes, both)

    return played


@pytest.fixture
def impatient(monkeypatch):
    """Call it, and a new writer waits for no answer."""
    return lambda: monkeypatch.setattr(shared_writers, "_MAX_WAIT_S", 0)


def claim(c, name, mode):
    c.claim(name, {"csi": {"driver": "san.example", "volumeHandle": name}}, mode, "Block")


def force_delete(c, pod):
    c.admin("DELETE", f"{DEFAULT}/pods/{pod}?gracePeriodSeconds=0")


def set_phase(c, pod, phase):
    c.admin("PATCH", f"{DEFAULT}/pods/{pod}/status", {"status": {"phase": phase}})


def refused(verdict):
    assert refuses(verdict), verdict
    return verdict.reason


async def holders(node):
    await node.node.leases.releaser.release_unused()
    return [(held.lease.holder.node, held.lease.mode) for held in await node.member.store.leases(B.lun)]


def test_a_guest_migrates_and_comes_back_while_its_old_pods_end(pair):
    async def scenario(c, one, two):
        source = await one.run("source")
        async with one.answering(), two.answering():
            await two.run("target")
            c.admin("DELETE", f"{DEFAULT}/pods/source")  # it is terminating, and no kubelet ends it
            await two.run("beside-the-terminating")
            set_phase(c, "source", "Succeeded")
            await two.run("beside-the-succeeded")
            await one.run("back")
            one.unmap(source)
        assert await holders(one) == [("node-1", Mode.CW), ("node-2", Mode.CW)]

    pair(scenario)


@pytest.mark.parametrize("how", ["by force", "and made anew under its name", "with a finalizer", "failed"])
def test_no_writer_joins_a_live_node_whose_pod_was_deleted(pair, how):
    async def scenario(c, one, two):
        old = await one.run("old")
        if how == "with a finalizer":
            c.admin("PATCH", f"{DEFAULT}/pods/old", {"metadata": {"finalizers": ["lab.example/kept"]}})
        set_phase(c, "old", "Failed") if how == "failed" else force_delete(c, "old")
        if how == "and made anew under its name":
            one.bind(await one.schedule("old"))
        new = await two.schedule("new")
        async with one.answering():
            verdict = await two.map(new)
            assert DELETED in refused(verdict)
            assert all(word in events.message(two.intent, verdict) for word in ("default/old", old, TAINT))
            assert await holders(two) == [("node-1", Mode.CW)]

            one.unmap(old)
            one.node.count(SECOND, uses=0)
            assert await holders(one) == []
            assert (await two.map(new)).shared

    pair(scenario)


def test_no_writer_joins_a_node_that_is_cut_off_until_that_is_fenced(pair, impatient):
    async def scenario(c, one, two):
        await one.run("old")
        force_delete(c, "old")
        new = await two.schedule("new")
        impatient()
        verdict = await two.map(new)
        assert SILENT in refused(verdict)
        assert TAINT in events.message(two.intent, verdict)

        await one.member.crash()
        verdict = await two.map(new)
        assert refused(verdict).startswith("stranded: node-1")
        assert verdict.blocking[0].liveness is Liveness.STRANDED
        assert TAINT in events.message(two.intent, verdict)

        c.taint("node-1")
        assert (await two.map(new)).shared

    pair(scenario)


def test_an_answer_to_an_earlier_question_lets_nobody_in(pair, impatient):
    async def scenario(c, one, two):
        await one.run("old")
        async with one.answering():
            first = await two.run("first")
        two.unmap(first)
        impatient()
        assert SILENT in refused(await two.map(await two.schedule("second")))

    pair(scenario)


def test_a_holder_that_has_rebooted_or_leaves_meanwhile_is_not_waited_for(pair):
    async def scenario(c, one, two):
        old = await one.run("old")
        joining = asyncio.create_task(two.run("new"))
        await until(one.member.store.questions.unanswered)
        one.unmap(old)
        one.node.count(SECOND, uses=0)
        await one.node.leases.releaser.release_unused()
        await joining

        await two.member.crash()
        await c.boot("node-2", boot="next-boot", after=("boot-of-node-2",))
        await one.run("again")

    pair(scenario)


def test_a_new_pod_is_checked_on_a_node_that_shares_already_and_the_running_one_is_not(pair, monkeypatch):
    async def scenario(c, one, two):
        await one.run("old")
        async with one.answering():
            running = await two.run("running")
        force_delete(c, "old")
        wire = c.wire(two.member)
        assert (await two.judge()).shared
        assert wire.requests == []

        new = await two.schedule("new")
        async with one.answering():
            assert DELETED in refused(await two.map(new))
            two.loop(new, read_only=True)  # losetup falls back to that after some errors
            assert DELETED in refused(await two.judge())
        monkeypatch.setattr(callers, "_cgroup", lambda _: f"/kubepods-pod{running.replace('-', '_')}.slice/crun.scope")
        assert (await two.judge()).shared

    pair(scenario)


def test_a_slow_kubelet_starts_no_deleted_pod_beside_its_successor(pair):
    async def scenario(c, one, two):
        old = await one.schedule("old")
        force_delete(c, "old")
        await two.run("new")
        async with two.answering():
            assert refused(await one.map(old)) == "its pod was deleted, and node-2 uses it"

    pair(scenario)


def test_a_pod_that_the_api_server_does_not_list_is_not_taken_for_the_running_one(pair):
    async def scenario(c, one, two):
        await one.run("running")
        unlisted = c.pod("unlisted", one.name, "vm")
        force_delete(c, "unlisted")
        async with one.answering():
            await two.run("successor")
        await until(lambda: one.pods.find_deleted([unlisted]))
        assert refused(await one.map(unlisted)) == "its pod was deleted, and node-2 uses it"
        assert (await one.judge()).shared, "the bind that is left over keeps no other open out"

    pair(scenario)


def test_the_next_daemon_of_a_holder_answers_and_a_left_over_bind_does_not_count(pair):
    async def scenario(c, one, two):
        old = await one.run("old")
        left_over = await one.schedule("refused")
        one.bind(left_over)
        force_delete(c, "refused")
        one.member = await c.boot("node-1")
        one.start()
        await one.node.leases.adopt_with_facts()
        async with one.answering():
            await two.run("target")
            force_delete(c, "old")
            assert DELETED in refused(await two.map(await two.schedule("new")))
            one.unmap(old)
            one.unmap(left_over)
            assert "node-1 may still write to it without a pod" in refused(await two.judge())

    pair(scenario)


def test_a_node_of_the_released_version_joins_as_before(pair):
    async def scenario(c, one, _two):
        await one.run("source")
        async with released_node(c, "node-3") as old:
            assert (await old("take", B.lun, "EX")).startswith("in use on node-1")
            assert await old("take", B.lun, "CW") == ""
        assert (await one.judge()).shared

    pair(scenario)


def test_a_reader_joins_a_stranded_holder(pair):
    async def scenario(c, one, two):
        claim(c, "image", "ReadOnlyMany")
        await one.run("old")
        await one.member.crash()
        two.write(f"sys/dev/block/{SECOND}/ro", "1\n")
        assert (await two.map(await two.schedule("reader", "image"), "image")).shared

    pair(scenario)


def test_a_pod_that_names_the_claim_read_only_joins_a_stranded_holder_and_lets_nothing_write(pair, monkeypatch):
    async def scenario(_c, one, two):
        await one.run("old")
        await one.member.crash()
        reader = await two.schedule("reader", read_only=True)
        assert (await two.map(reader)).shared
        assert refused(await two.judge()).startswith("stranded: node-1")
        assert refused(await two.map(await two.schedule("writer"))).startswith("stranded: node-1")
        monkeypatch.setattr(callers, "_cgroup", lambda _: f"/kubepods/pod{reader}/privileged")
        assert refused(await two.judge()).startswith("stranded: node-1")

    pair(scenario)


def test_a_quiet_round_costs_one_request_with_a_shared_lease_and_none_without(pair):
    async def scenario(c, one, two):
        async def quiet(node):
            wire = c.wire(node.member)
            wire.requests.clear()
            await node.writers.answer()
            return [(method, "resourceVersion=0" in path) for method, path in wire.requests]

        async def nothing_is_left():
            await asyncio.gather(one.writers.answer(), two.writers.answer())
            return not any({"asks", "answers"} & each["spec"].keys() for each in c.admin("GET", "nodedisks")["items"])

        await two.member.must_take("another")
        assert await quiet(two) == []
        await one.run("source")
        async with one.answering():
            await two.run("target")
        await until(nothing_is_left)
        assert await quiet(one) == await quiet(two) == [("GET", True)]

    pair(scenario)


@pytest.mark.parametrize("garbage", [7, ["node-1"], {"node-1": 7}, {"node-1": {"id": [7]}}])
def test_a_damaged_question_keeps_no_other_from_its_answer(pair, garbage):
    async def scenario(c, one, two):
        three = await c.boot("node-3")
        await three.store._parts.own.change(lambda _: {"asks": {"node-1": {}}})
        c.admin("PATCH", "nodedisks/node-3", {"spec": {"asks": garbage}})
        await three.store._parts.own.read(anew=True)
        await one.run("source")
        async with one.answering():
            await two.run("target")
        await three.must_take("another")

    pair(scenario)


def test_no_new_pod_joins_under_a_held_lease_while_the_store_is_stopped(pair):
    async def scenario(_c, one, _two):
        await one.run("running")
        await one.member.store._parts.stops.stop("it was restored")
        assert (await one.judge()).shared
        assert "the lease store is stopped" in refused(await one.map(await one.schedule("new")))

    pair(scenario)


async def load(node, monkeypatch, kind="linear"):
    """Load the table of a map on sdb. The map is there if that is permitted."""
    params = b"aes-xts-plain64 00 0 8:16 0" if kind == "crypt" else b"8:16 0"
    table = DmTable("pv-vm", "", MAP, (DmTarget(0, 2048, kind, params),))
    monkeypatch.setattr(dmtable, "read_table", lambda *_: table)
    monkeypatch.setattr(dmtable, "with_map_identity", lambda _disks, told: told)
    verdict = await node.judge(TABLE)
    if verdict.effect is Effect.PERMIT:
        node.node.add(disk(MAP, "dm-0", B, below=(SECOND,), size_bytes=1 << 20))
    return verdict


@pytest.mark.parametrize("kind", ["linear", "crypt"])
def test_both_nodes_load_a_map_and_only_the_kubelets_bind_lets_the_second_write(pair, monkeypatch, kind):
    async def scenario(c, one, two):
        source, target = await one.schedule("source"), await two.schedule("target")
        assert (await load(one, monkeypatch, kind)).carrier
        assert await holders(one) == []
        assert (await one.map(source, dev=MAP)).shared
        assert (await load(two, monkeypatch, kind)).carrier
        two.write(f"proc/{entry().tid}/cmdline", f"dd\0{DEVICES}/pv-vm/dev/{target}\0")
        for asked in (entry(dev=MAP), entry(), mount(MAP)):
            assert refused(await two.judge(asked)).startswith("in use on node-1")

        async with one.answering():
            assert (await two.map(target, dev=MAP)).shared
        assert (await load(two, monkeypatch, kind)).carrier, "the driver gives the map a new table for the same LUN"
        assert "the shared volume of claim default/vm" in refused(await two.judge(mount(MAP)))

    pair(scenario)


def test_a_map_is_exclusive_unless_a_pod_waits_for_a_shared_block_volume(pair, monkeypatch):
    async def scenario(c, one, two):
        claim(c, "own", "ReadWriteOnce")
        await two.schedule("db", "own")
        two.node.add(disk(DevNum(8, 32), "sdc", replace(B, lun="wwn-c")))
        two.bind(await two.schedule("has-its-volume"), dev=DevNum(8, 32))
        await one.run("old")
        assert refused(await load(two, monkeypatch)).startswith("in use on node-1")

    pair(scenario)
