# SPDX-License-Identifier: GPL-2.0-or-later
"""md and ZFS get a disk only with the lease of its pool, and that lease stays for as long as the pool runs."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import refuses
from lab_node import DISK, ME, SAN, SECOND, A, B, disk
from lab_pool_labels import SPARE, ZFS_LIST_AT
from lab_pool_site import ADD_NEW_DISK, BOOKS, MIRROR, TANK, THIRD, C, Site
from lab_reserving import story

from enforcer.daemon.leases.release.shutdown import release_at_shutdown
from enforcer.daemon.reservations import pool_evictions
from enforcer.kernel import abi
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model import steps
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from enforcer.storage.pools import md
from enforcer.storage.pools.zfs import ZfsCommand, ZfsConfig
from tools.rig.disks import Does


@pytest.fixture
def s(court, monkeypatch):
    return Site(court, monkeypatch)


@pytest.mark.parametrize(("op", "more"), [(Op.FILE_OPEN, {}), (Op.POOL, {"cmd": ADD_NEW_DISK})])
@story
async def test_a_member_and_its_array_are_one_grant_or_none(s, op, more):
    s.label(BOOKS, DISK, SECOND)
    s.elsewhere(BOOKS)
    verdict = await s.asks(SECOND, op=op, **more)
    assert refuses(verdict) and "in use on node-2" in verdict.reason and "(md array books)" in verdict.reason
    assert s.store.ours() == {} and s.admitted() == set()
    s.store.records.clear()
    verdict = await s.asks(SECOND, op=op, **more)
    assert s.store.ours() == {B: verdict.token, BOOKS.resource: verdict.token}
    assert s.admitted() == {SECOND}


@story
async def test_a_raw_open_needs_no_pool_and_admits_no_driver(s):
    s.label(BOOKS, SECOND)
    s.elsewhere(BOOKS)
    assert (await s.asks(SECOND, "qemu-system-x86", flags=AskFlag.EXCLUSIVE)).effect is Effect.PERMIT
    assert refuses(await s.asks(SECOND))
    assert s.admitted() == set()


@story
async def test_a_label_that_changes_before_the_grant_is_not_trusted(s):
    s.elsewhere(BOOKS)

    async def relabel(_call):
        s.label(BOOKS, SECOND)

    s.store.during = relabel
    assert refuses(await s.asks(SECOND))
    assert s.admitted() == set()


@story
async def test_a_disk_whose_label_cannot_be_read_is_refused(s):
    s.node.disks.fail(Does.READ, SECOND)
    assert "label cannot be read" in (await s.asks(SECOND)).reason
    s.court.rules(replace(SAN, pool_lease=False))
    assert "label" not in (await s.asks(SECOND)).reason


@story
async def test_a_rule_switches_the_lease_of_the_pool_off(s):
    s.court.rules(replace(SAN, pool_lease=False))
    s.label(BOOKS, SECOND)
    s.elsewhere(BOOKS)
    await s.asks(SECOND)
    s.runs(SECOND)
    assert await s.settles() == {B}
    assert s.admitted() == {SECOND} and s.conflicts == []


@story
async def test_an_array_keeps_its_lease_while_it_runs_and_releases_it_last(s):
    s.label(BOOKS, DISK, SECOND)
    await s.asks(DISK)
    await s.watch.scan()
    await s.node.leases.releaser.release_unused()
    assert set(s.store.ours()) == {A, BOOKS.resource}, "mdadm is still at work"
    await s.asks(SECOND)
    s.runs(DISK)
    assert await s.settles() == {A, BOOKS.resource}
    s.in_md = {}
    assert await s.settles() == {A, BOOKS.resource}, "another node would get the array without this disk"
    s.runs()
    assert await s.settles() == set()


@story
async def test_a_wiped_member_with_another_use_does_not_keep_the_array(s):
    s.label(BOOKS, SECOND)
    await s.asks(SECOND)
    s.node.count(SECOND, 1)
    await s.settles()
    s.wipe(SECOND)
    s.node.pass_s(6)
    assert await s.settles() == {B}
    assert s.admitted() == set()


@story
async def test_a_scan_that_fails_frees_nothing(s, monkeypatch):
    s.label(BOOKS, SECOND)
    await s.asks(SECOND)

    def unreadable(_root):
        raise OSError("no")

    monkeypatch.setattr(md, "members", unreadable)
    s.node.pass_s(60)
    assert await s.settles() == {B, BOOKS.resource}


@pytest.mark.parametrize("taken", [False, True])
@story
async def test_an_array_that_runs_without_its_lease_gets_it_or_is_a_conflict(s, taken):
    await s.node.hold(s.node.there[SECOND])
    s.label(BOOKS, SECOND)
    s.runs(SECOND)
    if taken:
        s.elsewhere(BOOKS)
    assert await s.settles() == ({B} if taken else {B, BOOKS.resource})
    assert set(s.conflicts) == ({(BOOKS.resource,)} if taken else set())
    assert (str(BOOKS.resource) in s.store.records[B, ME.node].facts) != taken


@story
async def test_a_new_grant_of_a_member_still_names_its_pool(s):
    s.label(BOOKS, SECOND)
    await s.asks(SECOND)
    before = s.store.ours()[B]
    await s.node.hold(disk(DevNum(253, 1), "dm-1", B, C))
    assert s.store.ours()[B] > before
    assert s.store.records[B, ME.node].facts[str(BOOKS.resource)] == "books"


@story
async def test_an_import_takes_the_labelled_disks_and_does_without_a_busy_spare(s):
    s.label(TANK, DISK)
    s.label(Pool(PoolKind.ZFS, "8"), SECOND)
    s.node.disks.write(THIRD, ZFS_LIST_AT, SPARE)
    s.store.hold(C)
    assert (await s.asks(THIRD, "zpool", flags=AskFlag.READ_ONLY | AskFlag.EXCLUSIVE)).commands_only
    verdict = await s.zfs(ZfsCommand.IMPORT, replace(MIRROR, auxiliary=(b"/dev/c",)))
    assert verdict.effect is Effect.PERMIT
    assert set(s.store.ours()) == {A, TANK.resource}
    assert s.recorded == [(DISK, Effect.PERMIT), (THIRD, Effect.REFUSE)]


@pytest.mark.parametrize(("seconds", "named", "in_reason"), [(0, False, False), (2, True, False), (11, True, True)])
@story
async def test_the_refusal_of_a_spare_names_the_step_that_was_slow(s, monkeypatch, seconds, named, in_reason):
    async def slowly(_call):
        s.store.during = None
        s.node.pass_s(seconds)

    monkeypatch.setattr(steps, "boot_ns", s.node.now)
    s.node.disks.write(THIRD, ZFS_LIST_AT, SPARE)
    s.store.during = slowly
    s.store.out_of_reach = True
    await s.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, auxiliary=(b"/dev/c",)))
    refusal = s.last_recorded
    assert refuses(refusal) and (refusal.waited and refusal.waited.step) == ("the lease store" if named else None)
    assert refusal.reason.endswith(" s for the lease store") == in_reason


@story
async def test_an_import_is_refused_if_another_node_has_one_of_its_disks(s):
    s.label(TANK, DISK, SECOND)
    s.store.hold(B)
    assert refuses(await s.zfs(ZfsCommand.TRYIMPORT))
    assert await s.settles() == set()


@story
async def test_an_imported_pool_keeps_its_closed_disks_also_over_a_restart(s):
    s.label(TANK, DISK, SECOND)
    await s.zfs(ZfsCommand.IMPORT)
    s.imported = {b"tank": MIRROR}
    assert await s.settles() == {A, B, TANK.resource}
    s.node.build()
    s.start()
    await s.node.leases.adopt_with_facts()
    await s.node.leases.releaser.release_unused()
    assert await s.settles() == {A, B, TANK.resource}
    s.imported = {b"tank": replace(MIRROR, disks=(b"/dev/a",))}
    s.node.pass_s(6)
    assert await s.settles() == {A, TANK.resource}


@pytest.mark.parametrize("suspended", [False, True])
@story
async def test_a_pool_takes_a_disk_back_unless_it_is_suspended_without_its_lease(s, suspended):
    s.label(TANK, DISK, SECOND)
    s.imported, s.suspended = {b"tank": MIRROR}, suspended
    assert (await s.zfs(ZfsCommand.CLEAR, ZfsConfig())).effect is Effect.PERMIT
    assert s.admitted() == (set() if suspended else {DISK, SECOND})
    assert refuses(await s.asks(DISK, "zpool", flags=AskFlag.READ_ONLY | AskFlag.EXCLUSIVE)) == suspended


@story
async def test_no_lease_goes_while_the_guard_would_let_zfs_reopen_its_disk(s):
    await s.node.hold(s.node.there[SECOND])
    s.node.close(SECOND, 0)
    assert await s.settles() == {B}
    s.node.pass_s(abi.REOPEN_MS / 1000 + 0.2)
    assert await s.settles() == set()


@pytest.mark.parametrize("runs", [False, True])
@story
async def test_a_daemon_that_ends_releases_only_the_pool_that_was_exported(s, runs):
    s.label(TANK, DISK, SECOND)
    await s.zfs(ZfsCommand.IMPORT)
    s.imported = {b"tank": MIRROR}
    await s.settles()
    s.imported = s.imported if runs else {}
    left = await release_at_shutdown(s.node.leases, s.node.devices, s.watch.scan, s.watch.scan)
    assert set(left) == ({A, B, TANK.resource} if runs else set())


@story
async def test_an_array_whose_labels_cannot_be_read_keeps_its_lease_over_a_restart(s):
    s.label(BOOKS, SECOND)
    await s.asks(SECOND)
    s.runs(SECOND)
    s.in_md[SECOND] = BOOKS
    s.node.build()
    s.start()
    await s.node.leases.adopt_with_facts()
    s.node.disks.fail(Does.READ, SECOND)
    s.node.pass_s(60)
    assert await s.settles() == {B, BOOKS.resource}


@story
async def test_the_round_evicts_nobody_and_ties_each_member_that_it_can(s, monkeypatch):
    other = Pool(PoolKind.MD, "08" * 16)
    for dev, pool in ((DISK, BOOKS), (SECOND, other)):
        await s.node.hold(s.node.there[dev])
        s.label(pool, dev)
    s.runs(DISK, SECOND)
    s.elsewhere(BOOKS)
    monkeypatch.setattr(pool_evictions, "evict", None)
    monkeypatch.setattr(s.node.leases.paths, "check", None)
    assert await s.settles() == {A, B, other.resource}


@story
async def test_the_stale_path_of_another_pool_keeps_no_lease_and_refuses_no_import(s):
    s.label(TANK, DISK)
    s.node.disks.write(SECOND, ZFS_LIST_AT, SPARE)
    s.store.hold(B)
    assert (await s.zfs(ZfsCommand.IMPORT)).effect is Effect.PERMIT
    local = {b"local": ZfsConfig(Pool(PoolKind.ZFS, "8"), (b"/dev/a",))}
    s.imported = {b"tank": MIRROR} | local
    assert await s.settles() == {A, TANK.resource}
    s.imported = local
    assert await s.settles() == set()


@story
async def test_a_rule_frees_the_lease_of_a_pool_that_runs(s):
    s.label(TANK, DISK, SECOND)
    await s.zfs(ZfsCommand.IMPORT)
    s.imported = {b"tank": MIRROR}
    await s.settles()
    s.court.rules(replace(SAN, pool_lease=False))
    assert await s.settles() == {A, B}
    assert s.admitted() == {DISK, SECOND}


@story
async def test_an_import_does_not_wait_for_a_spare(s):
    s.court.rules(replace(SAN, wait_s=15))
    s.node.disks.write(THIRD, ZFS_LIST_AT, SPARE)
    s.store.hold(C)
    await s.zfs(ZfsCommand.IMPORT, ZfsConfig(TANK, auxiliary=(b"/dev/c",)))
    assert s.store.calls.count("acquire") == 1


@story
async def test_the_remedy_for_a_disk_that_has_left_its_pool_names_its_file(s):
    s.label(BOOKS, SECOND)
    s.elsewhere(BOOKS)
    assert "wipefs -a /dev/sdb;" in (await s.asks(SECOND)).remedy
