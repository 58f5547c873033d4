# SPDX-License-Identifier: GPL-2.0-or-later
"""Pools between their stop and their next start, and pools that a daemon finds running."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
from lab_court import refuses
from lab_node import DISK, ME, SECOND, A, B, disk
from lab_pool_site import BOOKS, MIRROR, TANK, THIRD, C, Site
from lab_reserving import story

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.pools.running_pools import running_pools
from enforcer.daemon.reconcile.store_rebuild import StoreRebuild
from enforcer.model.disks.pools import pools_in
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from tools.rig.disks import SIZE, Does


@pytest.fixture
def s(court, monkeypatch):
    return Site(court, monkeypatch)


@story
async def test_a_new_start_is_checked_although_the_lease_of_the_pool_is_still_here(s):
    s.label(BOOKS, DISK, SECOND)
    await s.asks(SECOND)
    s.node.count(SECOND, 1)
    assert await s.settles() == {B, BOOKS.resource}
    s.store.hold(A)
    verdict = await s.asks(SECOND, start_ns=2)
    assert refuses(verdict) and "wipefs -a -t linux_raid_member" in verdict.remedy


@story
async def test_a_second_try_reads_only_the_disk_that_blocked(s):
    s.label(BOOKS, DISK, SECOND)
    s.store.hold(A)
    s.store.hold(C)
    await s.asks(SECOND)
    reads = s.node.disks.times(Does.READ, THIRD)
    assert refuses(await s.asks(SECOND))
    assert s.node.disks.times(Does.READ, THIRD) == reads > 0


@story
async def test_a_snapshot_blocks_nothing_if_only_its_own_node_has_the_rule(s):
    s.label(BOOKS, SECOND, THIRD)
    s.store.hold(C, facts={"comm": "mdadm"})
    assert (await s.asks(SECOND)).effect is Effect.PERMIT


@pytest.mark.parametrize("closed", [True, False])
@story
async def test_a_label_that_a_closed_luks_hides_is_not_wiped(s, closed):
    inner = s.node.add(disk(DevNum(253, 3), "dm-3", B, below=(SECOND,), size_bytes=SIZE)).dev
    (s.node.sysfs / f"sys/dev/block/{inner}/size").write_text(str(SIZE // 512))
    s.node.disks.write(SECOND, 0, b"LUKS\xba\xbe")
    s.label(BOOKS, inner)
    await s.asks(inner)
    s.node.count(SECOND, 1)
    await s.settles()
    (s.node.devices.classifier.forget if closed else s.wipe)(inner)
    s.node.pass_s(10)
    assert (BOOKS.resource in await s.settles()) == closed


@story
async def test_many_pools_on_one_disk_are_leased_once(s):
    for number in range(9):
        member = s.node.add(disk(DevNum(253, number), f"dm-{number}", B, size_bytes=SIZE))
        await s.node.hold(member)
        s.node.count(member.dev, 1)
        (devices := s.node.sysfs / f"sys/fs/btrfs/{number:032}/devices").mkdir(parents=True)
        for name in (member.name, "gone"):
            (devices / name).mkdir()
        (devices / member.name / "dev").write_text(f"{member.dev}\n")
    await s.settles()
    s.store.calls.clear()
    assert len(await s.settles()) == 10 and "acquire" not in s.store.calls


@story
async def test_a_daemon_that_starts_after_a_restore_reports_the_pools_that_run(s):
    s.runs(SECOND, THIRD)
    s.in_md = {THIRD: BOOKS}
    s.imported = {b"tank": MIRROR}
    reports = []

    async def report(gather):
        reports.append(await gather())

    s.store.rebuilder = lambda: SimpleNamespace(report=report)
    client = LeaseClient(s.store, ME, lambda: None, multi_attached=None)
    no_names = SimpleNamespace(uncertainty=str, held=tuple)
    pools = partial(running_pools, s.watch.reader, s.node.disks)
    await StoreRebuild(client, s.node.devices, s.node.leases, no_names, lambda *_: None, pools).report()
    named = {use.resource: pools_in(use.facts) for use in reports[0].uses}
    assert named == {B: [TANK], TANK.resource: [TANK], C: [BOOKS], BOOKS.resource: [BOOKS]}
