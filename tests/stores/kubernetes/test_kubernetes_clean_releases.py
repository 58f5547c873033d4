# SPDX-License-Identifier: GPL-2.0-or-later
"""The veto ext4-recovery gets its record from a clean release, and never after a holder that may have crashed."""

from __future__ import annotations

import shlex
from dataclasses import replace

import pytest
from lab_asking import play
from lab_kubernetes import refused, sweep

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import Device, DevNum, ResourceId, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.storage.marks.recovery import LAYER
from enforcer.stores.kubernetes import disk_leases, rebuild
from enforcer.stores.kubernetes import session as kubernetes_session
from enforcer.stores.kubernetes.workloads import events
from enforcer.stores.rebuilding import RebuildReport

RECORD = CleanRelease(ResourceId("a"), "node-1", "then", "ext4 1 2 3")


async def unmounted(node, lun="a"):
    record = replace(RECORD, resource=ResourceId(lun))
    await node.store.release_all([record.to_release((await node.must_take(lun)).token)])


@pytest.mark.parametrize("end", ["taint", "reboot", "retire", "deletion by force"])
def test_no_record_is_left_after_a_holder_that_released_nothing(kubernetes, monkeypatch, end):
    monkeypatch.setattr(kubernetes_session, "POLL_S", 0.1)

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await unmounted(one)
        assert (await two.must_take("a")).clean_before == (RECORD,)
        if end == "deletion by force":
            c.delete_by_force("a")
        await two.crash()
        if end == "reboot":
            await (await c.boot("node-2", boot="boot-2", after=("boot-of-node-2",))).store.forget_old_boots()
        elif end == "retire":
            await one.store.fence_confirm("node-2", "boot-of-node-2", "root")
            await one.store.retire("node-2")
        else:
            c.taint("node-2")
        assert (await one.must_take("a")).clean_before == ()

    play(kubernetes, scenario)


def test_a_record_from_before_a_rebuild_is_void_and_a_later_one_counts(kubernetes, monkeypatch):
    monkeypatch.setattr(rebuild, "SLACK_S", -1000)

    async def scenario(c):
        node = await c.boot("node-1")
        await unmounted(node)
        held = await node.must_take("b")

        async def gather():
            return RebuildReport(held.leases, {})

        await node.store._parts.stops.stop("a test")
        await node.store.rebuilder().report(gather)
        await node.store.rebuilder().rebuild(force=False)
        assert (await node.must_take("a")).clean_before == ()
        await node.store.release_all([(later := replace(RECORD, resource=ResourceId("b"))).to_release(held.token)])
        assert (await node.must_take("b")).clean_before == (later,)

    play(kubernetes, scenario)


def test_a_record_outlasts_a_refused_set_and_kubectl_shows_its_disk_as_free(kubernetes):
    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await unmounted(one)
        await one.must_take("b")
        refused(await two.take("a", "b"))
        free = c.plane.kubectl("get", "diskleases", "--no-headers", "-l", "is.mount-enforcer.internal/free")
        assert free.split() == ["a", "a", "free"]
        assert not c.admin("GET", "diskleases/a")["metadata"].get("finalizers")
        assert (await two.must_take("a")).clean_before == (RECORD,)

    play(kubernetes, scenario)


def test_the_event_of_the_veto_has_a_command_that_ends_it_without_the_disk(kubernetes):
    """A driver may detach the disk after each refusal. The command may also come in the middle of a try."""
    lun = "iscsi:iqn.2026-01.org.example:Array"
    device = Device(DevNum(8, 16), "sdb", (ResourceId(lun),), ())
    intent = Intent(1, UseKind.MOUNT, Caller(1, 1, 0, "mount"), device=device)
    said = events.message(intent, Verdict(Effect.REFUSE, 16, Source.VETO, "it is marked", veto=LAYER))
    assert "snapshot" in said

    async def scenario(c):
        node = await c.boot("node-1")
        await unmounted(node, lun)
        trying = await node.must_take(lun)
        c.plane.kubectl(*shlex.split(said.partition("kubectl ")[2]))
        await node.store.release_all([each.to_release(trying.token) for each in trying.clean_before])
        assert (await node.must_take(lun)).clean_before == ()

    play(kubernetes, scenario)


def test_a_node_keeps_only_its_newest_free_disks_and_those_of_a_node_that_it_retires(kubernetes, monkeypatch):
    monkeypatch.setattr(disk_leases, "MAX_LEFT", 2)

    async def scenario(c):
        one, two = await c.boot("node-1"), await c.boot("node-2")
        await unmounted(two, "theirs")
        for lun in ("taken-again", "oldest", "older", "new"):
            await unmounted(one, lun)
        await two.must_take("taken-again")
        await sweep(one)
        assert c.names("diskleases") == ["new", "older", "taken-again", "theirs"]
        await one.store.fence_confirm("node-2", "boot-of-node-2", "root", force=True)
        await one.store.retire("node-2")
        await sweep(one)
        assert c.names("diskleases") == ["new", "theirs"]

    play(kubernetes, scenario)
