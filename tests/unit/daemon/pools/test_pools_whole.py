# SPDX-License-Identifier: GPL-2.0-or-later
"""No node gets a part of a pool while another node has the rest."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
from lab_court import mount, refuses
from lab_node import A1, DISK, ME, OTHER, PART, SAN, SECOND, A, B, disk
from lab_pool_site import ADD_NEW_DISK, BOOKS, TANK, THIRD, C, Site
from lab_reserving import story

from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.pools import refused_members
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum, Mode, ResourceId
from enforcer.model.intent import Effect
from enforcer.model.lease import Liveness
from enforcer.storage.filesystems.companions import Companions
from enforcer.storage.pools.zfs import ZfsCommand, ZfsConfig
from enforcer.stores.exclusion import NodeLiveness
from tools.rig.disks import SIZE, Does
from tools.rig.labels import BTRFS_AT, btrfs_label

NAMED = {str(BOOKS.resource): "books"}
TREES = Pool(PoolKind.BTRFS, "05" * 16)


@pytest.fixture
def s(court, monkeypatch):
    return Site(court, monkeypatch)


async def restart(s):
    s.node.build()
    s.start()
    await s.node.leases.adopt_with_facts()


@pytest.mark.parametrize("trouble", ["none", "restart", "unreadable"])
@story
async def test_a_stopped_array_keeps_its_lease_however_late_a_member_is(s, trouble):
    s.label(BOOKS, SECOND)
    await s.asks(SECOND)
    s.node.count(SECOND, 1)
    if trouble == "restart":
        await restart(s)
    if trouble == "unreadable":
        s.node.disks.fail(Does.READ, SECOND)
    for _ in range(3):
        assert await s.settles() == {B, BOOKS.resource}
        s.node.pass_s(3600)
    s.node.count(SECOND, 0)
    assert await s.settles() == set()


@pytest.mark.parametrize("opened_first", [False, True])
@story
async def test_a_stopped_array_keeps_its_lease_while_the_disk_around_a_member_is_open(s, opened_first):
    (s.node.sysfs / f"sys/dev/block/{PART}/size").write_text(str(SIZE // 512))
    s.label(BOOKS, PART)
    if opened_first:
        await s.node.hold(s.node.there[DISK])
    await s.asks(PART)
    await s.node.hold(s.node.there[DISK])
    s.node.count(DISK, 1)
    for _ in range(2):
        assert await s.settles() == {A, A1, BOOKS.resource}
        s.node.pass_s(3600)
    s.node.count(DISK, 0)
    assert await s.settles() == set()


@pytest.mark.parametrize(("pool", "tool"), [(BOOKS, "mdadm"), (TANK, "zpool")])
@pytest.mark.parametrize("named", [True, False])
@story
async def test_no_member_is_granted_while_another_node_has_one_that_is_not_wiped(s, pool, tool, named):
    s.label(pool, DISK, SECOND)
    s.store.hold(A, facts={str(pool.resource): pool.name} if named else {})
    verdict = await s.asks(SECOND, tool)
    assert refuses(verdict) and f"sdb is in the {pool}, whose member wwn-a is in use on node-2" in verdict.reason
    assert "acquire" not in s.store.calls
    s.wipe(DISK)
    assert (await s.asks(SECOND, tool)).effect is Effect.PERMIT


@pytest.mark.parametrize("held", [A, ResourceId("wwn-far")])
@pytest.mark.parametrize("facts", [NAMED, {}])
@story
async def test_a_disk_that_cannot_be_read_here_is_a_member_if_its_lease_says_so(s, held, facts):
    s.label(BOOKS, SECOND)
    s.node.disks.fail(Does.READ, DISK)
    s.store.hold(held, facts=facts)
    assert refuses(await s.asks(SECOND)) == bool(facts)


@pytest.mark.parametrize("liveness", Liveness)
@story
async def test_a_member_whose_lease_may_be_taken_over_blocks_nothing(s, liveness, monkeypatch):
    s.label(BOOKS, DISK, SECOND)
    s.store.hold(A, facts=NAMED)
    monkeypatch.setattr(NodeLiveness, "liveness", lambda _, holder: liveness if holder == OTHER else Liveness.LIVE)
    assert refuses(await s.asks(SECOND)) == (liveness in (Liveness.LIVE, Liveness.STRANDED))


@story
async def test_a_snapshot_that_its_rule_exempts_blocks_nothing(s):
    s.court.rules(replace(SAN, id="copy", match=replace(SAN.match, device=("wwn-c",)), pool_lease=False), SAN)
    s.label(BOOKS, SECOND, THIRD)
    s.store.hold(C)
    assert (await s.asks(SECOND)).effect is Effect.PERMIT


@story
async def test_a_pool_that_is_released_during_the_request_is_checked_too(s):
    s.label(BOOKS, DISK, SECOND)
    s.store.hold(A, facts=NAMED)
    s.elsewhere(BOOKS)

    async def give_back(call):
        if call == "acquire":
            s.store.records.pop((BOOKS.resource, OTHER.node), None)

    s.store.during = give_back
    assert refuses(await s.asks(SECOND))
    assert refuses(await s.asks(SECOND)), "the lease of the pool is here now, and proves nothing"
    assert s.admitted() == set() and await s.settles() == set()


@story
async def test_a_caller_that_may_wait_gets_the_pool_after_the_late_member(s):
    s.court.rules(replace(SAN, wait_s=15))
    s.label(BOOKS, DISK, SECOND)
    s.store.hold(A)

    async def give_back(_call):
        if s.store.calls.count("leases") == 3:
            s.store.records.pop((A, OTHER.node), None)

    s.store.during = give_back
    assert (await s.asks(SECOND)).effect is Effect.PERMIT
    assert (A, OTHER.node) not in s.store.records


@pytest.mark.parametrize("opened_before", [False, True])
@story
async def test_a_command_that_was_refused_a_member_gets_no_other_although_all_are_free_now(s, opened_before):
    s.label(BOOKS, DISK, SECOND)
    if opened_before:
        await s.asks(SECOND)
    s.store.hold(A)
    assert refuses(await s.asks(DISK))
    del s.store.records[A, OTHER.node]
    assert "was refused another member" in (await s.asks(SECOND)).reason
    assert refuses(await s.asks(SECOND, op=Op.POOL, cmd=ADD_NEW_DISK))
    assert (await s.asks(SECOND, start_ns=2)).effect is Effect.PERMIT, "the next command begins anew"
    await s.asks(DISK)
    assert (await s.asks(SECOND, op=Op.POOL, cmd=ADD_NEW_DISK)).effect is Effect.PERMIT


async def hands_over(s, pool):
    """A command that the kernel knows as refused gives the second disk alone to its driver."""
    s.config = ZfsConfig(TANK, (b"/dev/b",))
    dev, tool, cmd = (SECOND, "mdadm", ADD_NEW_DISK) if pool is BOOKS else (None, "zpool", ZfsCommand.IMPORT)
    return await s.asks(dev, tool, Op.POOL, cmd=cmd, flags=AskFlag.REFUSED_BEFORE)


@pytest.mark.parametrize(("pool", "tool"), [(BOOKS, "mdadm"), (TANK, "zpool")])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("it_is", ["a member", "dead", "of another pool", "exempt", "permitted since"])
@story
async def test_a_disk_that_was_refused_without_its_label_blocks_only_as_a_member(s, pool, tool, restarts, it_is):
    s.label(pool, DISK, SECOND)
    s.node.disks.fail(Does.READ, DISK)
    assert refuses(await s.asks(DISK, tool))
    if restarts:
        await restart(s)
    if it_is != "dead":
        s.node.disks.first.clear()
    if it_is == "of another pool":
        s.label(replace(pool, id=pool.id.replace("7", "8")), DISK)
    if it_is == "exempt":
        s.court.rules(replace(SAN, id="copy", match=replace(SAN.match, device=("wwn-a",)), pool_lease=False), SAN)
    if it_is == "permitted since":
        await s.asks(DISK, tool, flags=AskFlag.REFUSED_BEFORE)
    assert refuses(await hands_over(s, pool)) == (it_is == "a member")


@story
async def test_a_refused_disk_that_hangs_is_waited_for_once_and_blocks_nothing(s, monkeypatch):
    monkeypatch.setattr(refused_members, "wait_s", lambda _: 0.1)
    s.label(BOOKS, DISK, SECOND)
    s.node.disks.fail(Does.READ, DISK)
    await s.asks(DISK)
    answers = s.node.disks.hang(Does.READ, DISK)
    first = await hands_over(s, BOOKS)
    answers.set()
    assert first.effect is (await hands_over(s, BOOKS)).effect is Effect.PERMIT


@story
async def test_a_command_that_was_refused_the_array_of_another_node_starts_its_own(s):
    theirs = Pool(PoolKind.MD, "08" * 16)
    s.label(theirs, THIRD)
    s.elsewhere(theirs)
    s.label(BOOKS, DISK, SECOND)
    assert [refuses(await s.asks(dev)) for dev in (DISK, SECOND, THIRD)] == [False, False, True]
    assert (await hands_over(s, BOOKS)).effect is Effect.PERMIT


@story
async def test_an_array_that_runs_takes_a_disk_while_another_node_has_a_removed_member(s):
    s.label(BOOKS, DISK, SECOND, THIRD)
    await s.asks(SECOND)
    s.runs(SECOND)
    await s.settles()
    s.store.hold(A)
    assert refuses(await s.asks(DISK))
    assert (await s.asks(THIRD)).effect is Effect.PERMIT


def make_btrfs(s, *devices):
    for dev in devices:
        s.node.disks.write(dev, BTRFS_AT, btrfs_label(bytes.fromhex(TREES.id), len(devices)))
    s.court.beside = Companions(devices[1:])


def kernel_has_btrfs(s, *devices, missing=0):
    place = s.node.sysfs / "sys/fs/btrfs" / TREES.id
    shutil.rmtree(place, ignore_errors=True)
    for number in range(len(devices) + missing):
        (place / f"devinfo/{number + 1}").mkdir(parents=True)
    for dev in devices:
        (member := place / "devices" / s.node.there[dev].name).mkdir(parents=True)
        (member / "dev").write_text(f"{dev}\n")
    for dev in (SECOND, THIRD):
        s.node.count(dev, int(dev in devices))


async def mounts(s):
    verdict = (await s.court.judging(mount(SECOND, fstype=b"btrfs")))[1]
    s.node.leases.acquirer.end_permit(5)
    return verdict


@pytest.mark.parametrize(("devices", "leases"), [((SECOND,), {B}), ((SECOND, THIRD), {B, C, TREES.resource})])
@story
async def test_a_btrfs_has_the_lease_of_the_whole_if_it_has_several_devices(s, devices, leases):
    make_btrfs(s, *devices)
    await mounts(s)
    assert set(s.store.ours()) == leases
    kernel_has_btrfs(s, *devices)
    assert await s.settles() == leases
    kernel_has_btrfs(s)
    assert await s.settles() == set()


@pytest.mark.parametrize(("devices", "missing"), [((SECOND, THIRD), 0), ((SECOND,), 1)])
@story
async def test_a_btrfs_whose_grants_do_not_list_its_members_gets_that_lease_and_keeps_it(s, devices, missing):
    for dev in devices:
        await s.node.hold(s.node.there[dev])
    kernel_has_btrfs(s, *devices, missing=missing)
    assert TREES.resource in await s.settles()
    token = s.store.ours()[TREES.resource]
    await restart(s)
    for _ in range(2):
        s.node.pass_s(60)
        await s.settles()
    assert s.store.ours()[TREES.resource] == token


@story
async def test_a_copy_of_a_btrfs_is_refused_until_its_rule_exempts_it(s):
    make_btrfs(s, SECOND, THIRD)
    s.elsewhere(TREES)
    verdict = await mounts(s)
    assert refuses(verdict) and "pool_lease = false" in verdict.remedy
    s.court.rules(replace(SAN, pool_lease=False))
    assert (await mounts(s)).effect is Effect.PERMIT
    kernel_has_btrfs(s, SECOND, THIRD)
    assert await s.settles() == {B, C} and s.conflicts == []


@story
async def test_a_copy_that_is_mounted_already_goes_on_and_is_reported(s):
    make_btrfs(s, SECOND, THIRD)
    await s.node.hold(disk(SECOND, "sdb, sde", B, C))
    kernel_has_btrfs(s, SECOND, THIRD)
    s.elsewhere(TREES)
    assert await s.settles() == {B, C} and set(s.conflicts) == {(TREES.resource,)}
    assert (await mounts(s)).effect is Effect.PERMIT


@story
async def test_readers_of_a_btrfs_stay_readers(s):
    await s.node.leases.acquire(disk(SECOND, "sdb, sde", B, C), 1, {}, budget_s=60, want=LeaseTerms(Mode.PR))
    kernel_has_btrfs(s, SECOND, THIRD)
    assert await s.settles() == {B, C} and s.store.records[B, ME.node].mode is Mode.PR


@pytest.mark.parametrize("name", ["data_rimage_0", "data_mimage_1", "data_mimagetmp_2", "pvmove0_mimage_0"])
@story
async def test_a_raid_volume_from_before_the_daemon_gets_the_lease_of_the_whole_unless_it_is_a_move(s, name):
    leg = s.node.add(replace(disk(DevNum(253, 1), "dm-1", B, size_bytes=512), aliases=("wwn-b", f"lv:vg/{name}")))
    (raid := s.node.sysfs / f"sys/dev/block/{leg.dev}/holders/dm-4/dm").mkdir(parents=True)
    (raid / "name").write_text("vg-data\n")
    (raid / "uuid").write_text(f"LVM-{'g' * 32}{'v' * 32}\n")
    await s.node.hold(leg)
    s.node.count(leg.dev, 1)
    whole = Pool(PoolKind.LVM, "g" * 32 + "0" * 16).resource
    assert await s.settles() == ({B} if name.startswith("pvmove") else {B, whole})


@story
async def test_an_array_that_has_lost_a_leg_is_mounted_only_under_the_lease_of_the_whole(s):
    leg = s.node.add(disk(DevNum(253, 1), "dm-1", size_bytes=512, problem="sda went away", lacks_disk=True))
    array = s.node.add(disk(DevNum(9, 0), "md0", B, size_bytes=512, below=(SECOND, leg.dev)))
    (place := s.node.sysfs / f"sys/dev/block/{leg.dev}/holders/md0/md").mkdir(parents=True)
    (place / "uuid").write_text(BOOKS.id)
    s.elsewhere(BOOKS)
    assert refuses((await s.court.judging(mount(array.dev)))[1])
    s.store.records.clear()
    assert (await s.court.judging(mount(array.dev)))[1].effect is Effect.PERMIT
    assert set(s.store.ours()) == {B, BOOKS.resource}
